"""Decides which keys are the same key, and to which partition a key belongs.

Equal keys must reach the same reduce call, whichever worker processes gave them. Inside a process,
a dict does that by Python's own rule: equal keys have equal hashes (``1``, ``1.0``, ``True``,
``Decimal(1)``, an ``IntEnum``, a numpy integer). Between processes, the hash must also be the *same
number*. All workers of a cluster run with one ``PYTHONHASHSEED`` (``ClusterConfig.hash_seed``),
which is enough for str, bytes and everything built from them. These problems remain:

    key                               trap                             here
    ────────────────────────────────  ───────────────────────────────  ──────────────────────────
    None, ..., NotImplemented, types  the hash is an address           a stand-in of fixed hash
    NaN                               unequal to itself                all NaNs share a stand-in
    range                             its hash may contain None's      a stand-in
    tuple, frozenset, dataclass       contain any of the above         rebuilt of stand-ins
    type with object's own __hash__   equal copies hash differently    BadKeyError, unless pickle
                                                                       gives back the same object
    other class, e.g. __hash__ by     cannot be seen from outside      the sums of hashes differ
    hash((self.name, None))                                            (``execution/map/mapper.py``)

:func:`form_of` does this: it returns the key itself, or a *stand-in*, an object that replaces it.
Two keys are the same exactly if their forms are equal, and a form's hash is the same in every
process. A stand-in has the hash that the real object *would* have, so a stand-in inside a tuple
does not change the tuple's hash.

``__hash__`` of user classes is trusted. The partition is ``hash((form,))`` modulo a prime, modulo
the number of partitions. The tuple's hash mixes the bits: ints are their own hash, and keys that
are all multiples of 64 must still spread over 64 partitions. The prime includes the high bits,
which matter for floats. Both steps run as C code over whole lists: ``map(hash, zip(keys))``.
"""

from __future__ import annotations

import functools
import pickle
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from decimal import Decimal
from functools import lru_cache
from itertools import accumulate, chain, pairwise
from numbers import Real
from operator import is_
from typing import Any, NamedTuple

from map_reduce.errors import BadKeyError, MapReduceError
from map_reduce.execution.failures import Stopped, frames_of, shown
from map_reduce.pickling.markers import token_of
from map_reduce.pickling.objects import is_own
from map_reduce.util.native import compiled, kinds_of

PLAIN = frozenset((str, bytes, int, bool))
"""Exact types whose values are their own form."""

PRIMES = (
    1_073_741_789,
    1_073_741_783,
    1_073_741_741,
    1_073_741_723,
    1_073_741_719,
    1_073_741_717,
    1_073_741_689,
    1_073_741_671,
)
"""The largest primes below 2**30: one digit of a Python int, so the remainder is fast. The first
one chooses partitions. Each later one divides keys that the earlier ones put into the same part."""

_INTS = frozenset((int, bool))
_PROBE_OF_INTS = hash(1 << 80)
_PROBE = hash(("map-reduce", "a", b"map-reduce", 1 << 80))
"""Differs in processes with another hash seed, and in builds of Python with other hashes."""
_PLAIN_FINGERPRINTS = frozenset(probe % (1 << 64) for probe in (_PROBE, _PROBE_OF_INTS))

_Rule = Callable[[Any], Any]


class StandIn:
    """Replaces a key, or a part of one, whose hash or equality differs between processes."""

    __slots__ = ("hash", "token")

    def __init__(self, token: Any, hash: int) -> None:
        self.token = token
        self.hash = hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, StandIn) and bool(self.token == other.token)

    def __hash__(self) -> int:
        return self.hash


_NAN = StandIn("NaN", 0x4E614E)
_CONSTANTS = {
    type(None): StandIn("None", 0x4E6F6E65),
    type(...): StandIn("Ellipsis", 0x2E2E2E),
    type(NotImplemented): StandIn("NotImplemented", 0x4E6F74),
}


def form_of(key: Any) -> Any:
    """The key, or its stand-in if its hash or equality differs between processes.

    Raises:
        BadKeyError: a part of the key has the default hash, which is its identity.
    """
    kind = type(key)
    if kind in PLAIN:
        return key
    return _rule_of(kind)(key)  # type: ignore[arg-type]  # types are hashable


def are_plain(keys: Collection[Any]) -> bool:
    """Whether all keys, or the elements of those that are tuples, have plain types, so that each is
    its own form. Can be False without reason."""
    kinds = kinds_of(keys) - PLAIN
    if not kinds:
        return True
    inside = chain.from_iterable(key for key in keys if type(key) is tuple)
    return kinds == {tuple} and PLAIN.issuperset(map(type, inside))


def hashes_of(keys: Iterable[Any], plain: bool) -> Iterator[int]:
    """A well mixed hash of each key, the same in all worker processes of the cluster.

    ``plain``: whether each key is known to be its own form.
    """
    return map(hash, zip(keys if plain else map(form_of, keys)))


def fingerprint_of(keys: Collection[Any]) -> int:
    """A number that is equal in another process only if these keys have the same hashes there.

    For plain keys it is a constant: one test hash shows whether their hashes agree. For others it
    is the sum of their hashes, since each type can have its own.
    """
    if are_plain(keys):
        return _PROBE_OF_INTS if kinds_of(keys) <= _INTS else _PROBE
    return sum(hashes_of(keys, False))


def is_of_plain_keys(fingerprint: int) -> bool:
    """Whether this is the fingerprint of plain keys whose hashes are the same in this process."""
    return fingerprint in _PLAIN_FINGERPRINTS


def partitions_of(hashes: Iterable[int], partitions: int, level: int = 0) -> list[int]:
    """The partition of each key, 0 … ``partitions`` - 1, from the result of :func:`hashes_of`.

    ``level``: how often the keys were divided before, 0 … ``len(PRIMES)`` - 1.
    """
    prime = PRIMES[level]
    return [hashed % prime % partitions for hashed in hashes]


@lru_cache(maxsize=1024)
def _rule_of(kind: type) -> _Rule:
    """The function that gives the form of a type's keys. Decided once for each type."""
    if kind in _CONSTANTS:
        stand_in = _CONSTANTS[kind]
        return lambda key: stand_in
    if issubclass(kind, type):
        return lambda key: StandIn(key, hash((key.__module__, key.__qualname__)))
    made_by: Any = kind.__hash__
    if made_by is tuple.__hash__:
        return _form_of_tuple
    if made_by is frozenset.__hash__:
        return _form_of_frozenset
    if made_by is range.__hash__:
        return _form_of_range
    if made_by is object.__hash__:
        return _form_of_single
    if hasattr(kind, "__dataclass_fields__"):
        return _dataclass_rule(kind)
    return _form_of_other


def _form_of_other(key: Any) -> Any:
    same = key == key
    if same is not key and same:
        return key
    if isinstance(key, Real | Decimal):
        return _NAN
    # One key for each such type: a complex NaN, NaT, and pandas' NA, whose comparisons also give
    # NA.
    kind = type(key)
    return StandIn(kind, hash((kind.__module__, kind.__qualname__)))


def _form_of_tuple(key: tuple[Any, ...]) -> Any:
    if PLAIN.issuperset(map(type, key)):
        return key
    # Nested tuples, from the outermost in: each with its remaining items, and the forms of the
    # items before. Without recursion, since keys can be nested too deeply for that.
    levels: list[tuple[tuple[Any, ...], Iterator[Any], list[Any]]] = [(key, iter(key), [])]
    while True:
        whole, parts, forms = levels[-1]
        for part in parts:
            if type(part) is tuple:
                levels.append((part, iter(part), []))
                break
            forms.append(form_of(part))
        else:
            levels.pop()
            form = whole if all(map(is_, forms, whole)) else tuple(forms)
            if not levels:
                return form
            levels[-1][2].append(form)


def _form_of_frozenset(key: frozenset[Any]) -> Any:
    if PLAIN.issuperset(map(type, key)):
        return key
    members = list(key)
    forms = list(map(form_of, members))
    return key if all(map(is_, forms, members)) else frozenset(forms)


def _form_of_range(key: range) -> Any:
    return StandIn(key, hash((len(key), key[:1].start if key else 0, key.step)[: 1 + len(key)]))


def _form_of_single(key: Any) -> Any:
    """Return a stand-in for an object that each process has once, such as a ``ZoneInfo``."""
    if (token := token_of(key)) is not None:
        return StandIn(token, hash(token))
    try:
        pickled = pickle.dumps(key)
        is_single = pickle.loads(pickled) is key
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        is_single = False
    if is_single:
        return StandIn(pickled, hash(pickled))
    kind: Any = type(key)
    advice = "use a str, a number or a tuple as key"
    if is_own(sys.modules.get(kind.__module__)):
        advice = (
            f"define __eq__ and __hash__ in {kind.__qualname__} (or make it a "
            f"@dataclass(frozen=True)), or {advice}"
        )
    elif isinstance(getattr(key, "__name__", None), str):
        advice = f"{advice}, such as its __name__"
    raise BadKeyError(
        f"{kind.__qualname__} has the default hash, which differs between processes, so equal keys "
        f"would not be reduced together; {advice}"
    )


def _dataclass_rule(kind: type) -> _Rule:
    import dataclasses  # late: few jobs have such keys

    fields: tuple[dataclasses.Field[Any], ...] = dataclasses.fields(kind)
    compared = [field.name for field in fields if field.compare]
    hashed = [f.name for f in fields if (f.compare if f.hash is None else f.hash)]
    if compared != hashed:
        return _form_of_other

    def form_of_dataclass(key: Any) -> Any:
        values = tuple([getattr(key, name) for name in compared])
        try:
            generated = hash(values) == hash(key)
        except TypeError:
            generated = False
        if not generated:  # a hash of its own, which only the reduce side can check
            return _form_of_other(key)
        forms = _form_of_tuple(values)
        return key if forms is values else StandIn((kind, forms), hash(forms))

    return form_of_dataclass


# ----------------------------------------------------------------------
# Grouping: the dict from keys to values that map and reduce fill pair by pair.


class Groups(dict[Any, list[Any]]):
    """Keys with their values, both in the order in which they came.

    Filled by ``groups[key].append(value)``, which is as fast as with a defaultdict: only a new key
    passes through :meth:`__missing__`, which checks it. Of equal keys, the first is kept.
    """

    __slots__ = ("irregular",)

    def __init__(self) -> None:
        super().__init__()
        self.irregular: dict[Any, list[Any]] = {}
        """The values by form, for keys that are not their own form. The dict itself has the same
        lists under the first such key. Through this, another NaN finds the first one's values."""

    def __missing__(self, key: Any) -> list[Any]:
        kind = type(key)
        if kind not in PLAIN and not (kind is tuple and PLAIN.issuperset(map(type, key))):
            form = form_of(key)
            if form is not key:
                if form not in self.irregular:
                    self.irregular[form] = self[key] = []
                return self.irregular[form]
        values = self[key] = []
        return values

    def clear(self) -> None:
        super().clear()
        self.irregular.clear()

    def take(self, keys: list[Any], counts: list[int] | None, values: list[Any]) -> None:
        """Add the groups of another dict: for each key ``counts`` values, or one if that is None,
        which follow one another in ``values``."""
        if compiled is not None:
            done = compiled.extend_lists(self, keys, counts, values)
            if done is None:
                return
            values = values[done if counts is None else sum(counts[:done]) :]
            keys, counts = keys[done:], counts and counts[done:]
        if are_plain(keys) and self.keys().isdisjoint(keys):
            taken = dict(zip(keys, _each(counts, values), strict=True))
            if len(taken) == len(keys):  # no key occurs twice, so no look-up is needed
                self.update(taken)
                return
        if counts is None:
            for key, value in zip(keys, values, strict=True):
                self[key].append(value)
            return
        for key, some in zip(keys, _each(counts, values), strict=True):
            self[key].extend(some)


def _each(counts: list[int] | None, values: list[Any]) -> list[list[Any]]:
    """A new list of values for each key."""
    if counts is None:
        return [[value] for value in values]
    return [values[first:last] for first, last in pairwise(chain((0,), accumulate(counts)))]


# ----------------------------------------------------------------------
# Keys whose own methods raise, during grouping, partitioning or sorting.
#
# This library compares and hashes keys far from the record that gave them. So an exception from a
# key's ``__eq__``, ``__hash__`` or ``<`` can appear anywhere. It is recognised by its traceback:
# the first function outside this library is one of these methods. Then the user's code is at fault.
# If bad records can be left out, the record that gave the key is searched for (``execution/attempt.py``).


_METHODS = frozenset(("__eq__", "__ne__", "__hash__", "__lt__", "__le__", "__gt__", "__ge__"))


class KeyMethod(NamedTuple):
    """The method that raised, and the one or two keys of the call."""

    name: str
    keys: tuple[Any, ...]

    def __str__(self) -> str:
        kind = type(self.keys[0]).__qualname__
        told = " and ".join(map(shown, self.keys))
        return f"in {kind}.{self.name}, of keys of type {kind}: {told}"


class KeyFault(Stopped):
    """A key's own method raised, and the record that gave the key is unknown here."""

    is_about_the_job = False

    def __init__(
        self, kind: type[MapReduceError], error: BaseException, method: KeyMethod, whence: str = ""
    ) -> None:
        self._given = kind, error, method
        where = f"{method}{'; ' if whence else ''}{whence}"
        super().__init__(kind, where, original=error)

    @property
    def keys(self) -> tuple[Any, ...]:
        return self._given[2].keys

    def told_from(self, whence: str) -> KeyFault:
        """The same error, with the origin of the keys."""
        return KeyFault(*self._given, whence)


def method_of(error: BaseException) -> KeyMethod | None:
    """The key's method that raised ``error``, or None."""
    for frame, _ in frames_of(error.__traceback__):
        code = frame.f_code
        if code.co_filename == functools.__file__:  # of functools.total_ordering
            continue
        if code.co_name not in _METHODS or not code.co_argcount:
            return None
        given = (frame.f_locals.get(name) for name in code.co_varnames[: code.co_argcount])
        return KeyMethod(code.co_name, tuple(given))
    return None


def fault_of(error: BaseException, kind: type[MapReduceError]) -> KeyFault | None:
    """Turn the error into a KeyFault. Returns None if no method of a key raised it."""
    method = method_of(error)
    return None if method is None else KeyFault(kind, error, method)
