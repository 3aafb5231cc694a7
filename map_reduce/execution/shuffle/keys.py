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
    hash((self.name, None))                                            (``reduce/hash_check.py``)

:func:`canonical_form` does this: it returns the key itself, or a *stand-in*, an object that
replaces it. Two keys are the same exactly if their forms are equal, and a form's hash is the same
in every process. A stand-in has the hash that the real object *would* have, so a stand-in inside a
tuple does not change the tuple's hash.

``__hash__`` of user classes is trusted. The partition is ``hash((form,))`` modulo a prime, modulo
the number of partitions. The tuple's hash mixes the bits: ints are their own hash, and keys that
are all multiples of 64 must still spread over 64 partitions. The prime includes the high bits,
which matter for floats. Both steps run as C code over whole lists: ``map(hash, zip(keys))``.
"""

from __future__ import annotations

import pickle
import sys
from collections.abc import Callable, Collection, Iterable, Iterator
from datetime import date, datetime
from decimal import Decimal
from functools import lru_cache
from itertools import chain
from numbers import Real
from operator import eq, is_
from typing import Any

from map_reduce.errors import BadKeyError
from map_reduce.pickling.markers import get_token
from map_reduce.pickling.ownership import is_user_module
from map_reduce.util.native import kinds_of

PLAIN = frozenset((str, bytes, int, bool, date))
"""Exact types whose values are their own form."""

_OWN_UNLESS_NAN = PLAIN | {float, Decimal, datetime}

FLAT = _OWN_UNLESS_NAN | {type(None)}
"""The usual types of cells. Their values contain no other key."""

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
_TUPLES = frozenset((tuple,))
_PROBE_OF_INTS = hash(1 << 80)

_PROBE = hash(("map-reduce", "a", b"map-reduce", 1 << 80))
"""Differs in processes with another hash seed, and in builds of Python with other hashes."""

_PLAIN_FINGERPRINTS = frozenset(probe % (1 << 64) for probe in (_PROBE, _PROBE_OF_INTS))
_Rule = Callable[[Any], Any]


class KeyStandIn:
    """Replaces a key, or a part of one, whose hash or equality differs between processes."""

    __slots__ = ("hash", "token")

    def __init__(self, token: Any, hash: int) -> None:
        self.token = token
        self.hash = hash

    def __eq__(self, other: object) -> bool:
        return isinstance(other, KeyStandIn) and bool(self.token == other.token)

    def __hash__(self) -> int:
        return self.hash


_NAN = KeyStandIn("NaN", 0x4E614E)
_CONSTANTS = {
    type(None): KeyStandIn("None", 0x4E6F6E65),
    type(...): KeyStandIn("Ellipsis", 0x2E2E2E),
    type(NotImplemented): KeyStandIn("NotImplemented", 0x4E6F74),
}


def canonical_form(key: Any) -> Any:
    """The key, or its stand-in if its hash or equality differs between processes.

    Raises:
        BadKeyError: a part of the key has the default hash, which is its identity.
    """
    kind = type(key)
    if kind in PLAIN:
        return key
    return _choose_rule(kind)(key)  # type: ignore[arg-type]  # types are hashable


def are_plain(keys: Collection[Any]) -> bool:
    """Whether all keys, or the elements of those that are tuples, have plain types, so that each is
    its own form. Can be False without reason."""
    kinds = kinds_of(keys) - PLAIN
    if not kinds:
        return True
    inside = chain.from_iterable(key for key in keys if type(key) is tuple)
    return kinds == {tuple} and PLAIN.issuperset(map(type, inside))


def hash_keys(keys: Iterable[Any], plain: bool) -> Iterator[int]:
    """A well mixed hash of each key, the same in all worker processes of the cluster.

    ``plain``: whether each key is known to be its own form.
    """
    return map(hash, zip(keys if plain else map(canonical_form, keys)))


def fingerprint_keys(keys: Collection[Any]) -> int:
    """A number that is equal in another process only if these keys have the same hashes there.

    For plain keys it is a constant: one test hash shows whether their hashes agree. For others it
    is the sum of their hashes, since each type can have its own.
    """
    if are_plain(keys):
        return plain_fingerprint(only_ints=kinds_of(keys) <= _INTS)
    return sum(hash_keys(keys, False))


def plain_fingerprint(*, only_ints: bool) -> int:
    """The fingerprint of keys whose hashes depend only on the build of Python and its hash seed."""
    return _PROBE_OF_INTS if only_ints else _PROBE


def is_plain_fingerprint(fingerprint: int) -> bool:
    """Whether this is the fingerprint of plain keys whose hashes are the same in this process."""
    return fingerprint in _PLAIN_FINGERPRINTS


def assign_partitions(hashes: Iterable[int], partitions: int, level: int = 0) -> list[int]:
    """The partition of each key, 0 … ``partitions`` - 1, from the result of :func:`hash_keys`.

    ``level``: how often the keys were divided before, 0 … ``len(PRIMES)`` - 1.
    """
    prime = PRIMES[level]
    return [hashed % prime % partitions for hashed in hashes]


@lru_cache(maxsize=1024)
def _choose_rule(kind: type) -> _Rule:
    """The function that gives the form of a type's keys. Decided once for each type."""
    if kind in _CONSTANTS:
        stand_in = _CONSTANTS[kind]
        return lambda key: stand_in
    if kind is type:
        return lambda key: _DICT if key is dict else _form_of_class(key)
    if issubclass(kind, type):
        return _form_of_class
    hash_method: Any = kind.__hash__
    if hash_method is tuple.__hash__:
        return _form_of_tuple
    if hash_method is frozenset.__hash__:
        return _form_of_frozenset
    if hash_method is range.__hash__:
        return _form_of_range
    if hash_method is object.__hash__:
        return _form_of_singleton
    if hasattr(kind, "__dataclass_fields__"):
        return _dataclass_rule(kind)
    return _form_of_other


def _form_of_class(key: type) -> KeyStandIn:
    return KeyStandIn(key, hash((key.__module__, key.__qualname__)))


_DICT = _form_of_class(dict)
"""It is in the key of each row for ``distinct``."""


def _form_of_other(key: Any) -> Any:
    same = key == key
    if same is not key and same:
        return key
    if isinstance(key, Real | Decimal):
        return _NAN
    # One key for each such type: a complex NaN, NaT, and pandas' NA, whose comparisons also give
    # NA.
    kind = type(key)
    return KeyStandIn(kind, hash((kind.__module__, kind.__qualname__)))


def _form_of_tuple(key: tuple[Any, ...]) -> Any:
    if PLAIN.issuperset(map(type, key)):
        return key
    if tuple not in map(type, key):
        flat = tuple([part if type(part) in PLAIN else canonical_form(part) for part in key])
        return key if all(map(is_, flat, key)) else flat
    # Nested tuples, from the outermost in: each with its remaining items, and the forms of the
    # items before. Without recursion, since keys can be nested too deeply for that.
    levels: list[tuple[tuple[Any, ...], Iterator[Any], list[Any]]] = [(key, iter(key), [])]
    while True:
        original, parts, forms = levels[-1]
        for part in parts:
            if type(part) is tuple:
                levels.append((part, iter(part), []))
                break
            forms.append(canonical_form(part))
        else:
            levels.pop()
            form = original if all(map(is_, forms, original)) else tuple(forms)
            if not levels:
                return form
            levels[-1][2].append(form)


def _form_of_frozenset(key: frozenset[Any]) -> Any:
    kinds = kinds_of(members := list(key))
    if kinds <= PLAIN:
        return key
    if kinds == _TUPLES:  # such as the cells of a row, with their names
        kinds = kinds_of(parts := [*chain.from_iterable(members)])
        if kinds <= PLAIN or (kinds <= _OWN_UNLESS_NAN and all(map(eq, parts, parts))):
            return key
    forms = list(map(canonical_form, members))
    return key if all(map(is_, forms, members)) else frozenset(forms)


def _form_of_range(key: range) -> Any:
    return KeyStandIn(key, hash((len(key), key[:1].start if key else 0, key.step)[: 1 + len(key)]))


def _form_of_singleton(key: Any) -> Any:
    """Return a stand-in for an object that each process has once, such as a ``ZoneInfo``."""
    if (token := get_token(key)) is not None:
        return KeyStandIn(token, hash(token))
    try:
        pickled = pickle.dumps(key)
        is_singleton = pickle.loads(pickled) is key
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        is_singleton = False
    if is_singleton:
        return KeyStandIn(pickled, hash(pickled))
    kind: Any = type(key)
    advice = "use a str, a number or a tuple as key"
    if is_user_module(sys.modules.get(kind.__module__)):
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
        return key if forms is values else KeyStandIn((kind, forms), hash(forms))

    return form_of_dataclass
