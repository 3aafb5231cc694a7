"""Digests arbitrary objects by their pickled state, with the same result in every process."""

from __future__ import annotations

import contextlib
import copyreg
import enum
import functools
import io
import itertools
import os
import pickle
import re
import struct
import sys
import threading
import types
import weakref
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from typing import Any

from map_reduce.analysis.bytecode import read_code
from map_reduce.fingerprints.own_names import spell_module
from map_reduce.fingerprints.plain import digest_bytes, digest_literal, digest_plain, digest_short
from map_reduce.job import KEYWORD_OPTIONS, Cache, Options
from map_reduce.pickling import markers, objects
from map_reduce.pickling.broadcast import Broadcast, load_broadcast
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.ownership import THIS_LIBRARY, is_user_class, unwrap_transparent
from map_reduce.pickling.pickler import Pickler, is_writable_memmap
from map_reduce.pickling.special_types import is_manager_proxy, reduce_marker
from map_reduce.shipping.process_objects import process_object_reducers, reduce_thread_local
from map_reduce.system import signals
from map_reduce.util.environment import Secrets
from map_reduce.util.redaction import redact, redact_url, split_url
from map_reduce.util.secret_values import find_secrets, hide
from map_reduce.util.user_warnings import warn

BATCH_ENTRIES = 1000
"""Number of container entries that are pickled together in one batch."""

BATCHED_ENTRIES_MIN = 16
"""Minimum container size for batching. Below it, shared entries are digested only once."""

SORTED_LEVELS = 2
"""Maximum depth of nested sets that is used to sort a set's members. Guards against cycles."""

FirstSeen = tuple[str, int]
"""The fingerprint part in which an object was first seen, and its index in that part."""

KnownObject = tuple[int, bytes, FirstSeen | None]
"""An already digested object: its ``id``, its digest, and where it was first seen.

The location is None if the object's identity does not matter.
"""

BUILTIN_LEVELS = 5
"""Maximum container depth for :func:`digest_builtin`, which does not detect shared objects."""

_ATOMS: Mapping[type, Callable[[Any], bytes]] = {
    str: lambda value: b"s" + value.encode("utf-8", "surrogatepass"),
    bytes: lambda value: b"b" + digest_bytes(value),
    int: lambda value: b"i%x" % value,
    float: lambda value: b"f" + struct.pack("<d", value),
    bool: lambda value: b"T" if value else b"F",
    type(None): lambda _: b"N",
    type(...): lambda _: b"E",
    type(NotImplemented): lambda _: b"X",
}

_DATA_PROXIES = ("DictProxy", "ListProxy", "SetProxy", "ArrayProxy", "ValueProxy", "NamespaceProxy")
"""The proxies of a ``multiprocessing.Manager`` whose contents can be copied."""

_DEFINITIONS = (type, types.FunctionType, types.ModuleType)

_TYPE_PARAMETERS = ("TypeVar", "ParamSpec", "TypeVarTuple")


class _WatchedDict(dict[int, Any]):
    """A dict that records the keys that are passed to ``get``."""

    def __init__(self, entries: Mapping[int, Any]) -> None:
        super().__init__(entries)
        self.requested: set[int] = set()

    def get(self, key: int, default: Any = None) -> Any:
        self.requested.add(key)
        return super().get(key, default)


class ValueDigester:
    """Digests objects, without following what functions, classes and modules refer to.

    Subclasses inspect these definitions in depth. Only ``type(value)`` is used for type checks,
    because ``isinstance`` forces lazy objects to evaluate.

    Args:
        secrets: values that are digested as the names of their variables instead.
    """

    def __init__(self, set_levels: int = SORTED_LEVELS + 1, secrets: Secrets = ()) -> None:
        self._set_levels = set_levels
        self._secrets = secrets
        self.part = ""
        """The name of the fingerprint part that is currently being digested."""
        self.definitions: list[Any] = []
        """The functions, classes and modules encountered so far, in order."""
        self._numbers = itertools.count()
        # The entries keep their objects alive, so that the ids are not reused.
        self._known: dict[int, tuple[Any, bytes, FirstSeen | None]] = {}
        # Maps the id of each object that is still being digested to its depth, to detect cycles.
        self._open: dict[int, int] = {}
        # Maps the id of a set's member and a depth to the member and its sort key.
        self._sort_keys: dict[tuple[int, int], tuple[Any, bytes]] = {}

    @functools.cached_property
    def _pickler(self) -> Pickler:
        pickler = Pickler(io.BytesIO())
        pickler.links_memmaps = False
        # Existing cache keys contain the state of a constant, not its name.
        pickler.finds_constants = False
        return pickler

    @functools.cached_property
    def _process_reducers(self) -> Mapping[type, Callable[[Any], Any]]:
        return process_object_reducers()

    def list_digested_objects(self, among: Container[int] | None = None) -> tuple[KnownObject, ...]:
        """Return the objects digested so far, optionally only those whose ids are in ``among``."""
        known = self._known.items()
        return tuple([(key, *entry[1:]) for key, entry in known if among is None or key in among])

    @contextlib.contextmanager
    def watch_lookups(self) -> Iterator[dict[int, Any]]:
        """Yield a dict that, on exit, contains every object visited in the block, by ``id``."""
        self._known = watched = _WatchedDict(self._known)
        visited: dict[int, Any] = {}
        yield visited
        visited.update({key: watched[key][0] for key in watched.requested if key in watched})

    def start_part(self, name: str) -> None:
        self.part = name
        self._numbers = itertools.count()

    def digest(self, value: Any) -> bytes:
        """Return the digest of an object.

        Raises:
            Exception: the object cannot be pickled. A user's ``__reduce__`` can raise anything.
        """
        kind: Any = type(value)
        if (encode := _ATOMS.get(kind)) is not None:
            return digest_short(encode(self.without_secrets(value) if self._secrets else value))
        # No digest can depend on on_gpu, or on whether this process is observing its file calls.
        value = unwrap_transparent(value)
        kind = type(value)
        if (known := self._known.get(id(value))) is not None:
            if known[2] is not None:
                self.record_shared(value, known[2])
            return known[1]
        if issubclass(kind, _DEFINITIONS):
            self.definitions.append(value)
            digest = self.digest_all("definition", self.describe_definition(value))
            self._known[id(value)] = value, digest, None
            return digest
        if id(value) in self._open:
            return self.digest_all("cycle", (len(self._open) - self._open[id(value)],))
        has_identity = kind.__hash__ is None or kind.__hash__ is object.__hash__
        place = (self.part, next(self._numbers)) if has_identity else None
        self._open[id(value)] = len(self._open)
        try:
            digest = self._digest_contents(value, place)
        finally:
            del self._open[id(value)]
        self._known[id(value)] = value, digest, place
        return digest

    def without_secrets(self, value: Any) -> Any:
        """Replace the secrets in a string or bytes value with the names of their variables."""
        if type(value) is bytes:
            found = find_secrets(value, self._secrets)
        elif type(value) is str:
            found = find_secrets(value.encode("utf-8", "surrogatepass"), self._secrets)
        else:
            return value
        if not found:
            return value
        names = sorted((name, _describe_connection_url(name, secret)) for name, secret in found)
        text = value if type(value) is str else value.decode("utf-8", "surrogateescape")
        hidden = ascii((hide(text, found), names))
        return hidden if type(value) is str else hidden.encode()

    def digest_all(self, tag: str, values: Iterable[Any]) -> bytes:
        """Return a single digest for a tag and a sequence of objects."""
        return digest_short(b"".join([tag.encode(), b":", *map(self.digest, values)]))

    def describe_definition(self, value: Any) -> tuple[Any, ...]:
        """Return the values that represent a function, class or module in a digest."""
        if issubclass(type(value), types.ModuleType):
            return (spell_module(value.__name__),)
        name = value.__qualname__
        module = spell_module(str(value.__module__), name)
        if type(value) is types.FunctionType:
            # A function that exec() has created can have None as its module.
            return value.__module__ and module, name, value.__code__
        return module, name

    def identify(self, value: Any, place: FirstSeen | None) -> str:
        """Return a string that distinguishes a possible marker from others with equal contents."""
        return ""

    def record_shared(self, value: Any, place: FirstSeen) -> None:
        """Handle a repeated reference to an object whose identity can matter."""

    def record_name(self, module: str, name: str) -> None:
        """Handle an object that is digested by its module and name."""

    def sort(self, members: Iterable[Any]) -> list[Any]:
        """Return the members of a set in an order that does not depend on their hashes."""
        levels = self._set_levels - 1
        if levels < 0:
            return []
        return sorted(
            members, key=lambda item: digest_plain(item) or self._compute_sort_key(item, levels)
        )

    def _compute_sort_key(self, member: Any, levels: int) -> bytes:
        """Return a digest of a set's member that does not depend on what was digested before.

        The digests are memoized, because members that refer back to their sets, like the token
        types of Pygments, would otherwise be digested millions of times.
        """
        key = id(member), levels
        if key not in self._sort_keys:
            digester = ValueDigester(levels)
            digester._sort_keys = self._sort_keys
            self._sort_keys[key] = member, digester.digest(member)
        return self._sort_keys[key][1]

    def _digest_contents(self, value: Any, place: FirstSeen | None) -> bytes:
        kind: Any = type(value)
        if kind is list or kind is tuple:
            return self._digest_sequence(kind.__name__, value)
        if kind is dict:
            keys = self._digest_sequence("keys", [*value])
            return digest_bytes(b"dict:", keys, self._digest_sequence("values", [*value.values()]))
        if kind is set or kind is frozenset:
            return self._digest_sequence(kind.__name__, self._order(value))
        if kind is types.CodeType:
            facts = read_code(value)
            return self.digest_all("code", (digest_literal(facts.outline), *facts.constants))
        if kind in (bytearray, memoryview, pickle.PickleBuffer):
            view = memoryview(value)
            data = digest_bytes(view if view.c_contiguous else view.tobytes())
            return self.digest_all(kind.__name__, (view.format, view.shape, data))
        return self.digest_all("object", self._describe_object(value, place))

    def _digest_sequence(self, tag: str, values: Any) -> bytes:
        if len(values) < BATCHED_ENTRIES_MIN:
            return self.digest_all(tag, values)
        batches = (values[at : at + BATCH_ENTRIES] for at in range(0, len(values), BATCH_ENTRIES))
        refuses = functools.partial(find_secrets, secrets=self._secrets)
        digests = [
            digest_plain(batch, refuses) or self.digest_all("batch", batch) for batch in batches
        ]
        return digest_bytes(tag.encode(), b" in batches:", *digests)

    def _order(self, members: Iterable[Any]) -> list[Any]:
        if {*map(type, members)} in ({str}, {int}, {bytes}):
            return sorted(members)
        return self.sort(members)

    def _describe_object(self, value: Any, place: FirstSeen | None) -> tuple[Any, ...]:
        kind: Any = type(value)
        if is_writable_memmap(value):
            is_new = getattr(value, "mode", "") == "w+" and value.dtype.kind in "biufc"
            if is_new and not value.any():
                # Each run creates an equal file, but only the calls can fill it.
                raise ValueError("it is an empty numpy.memmap, and cached calls write nothing")
            warn(
                "a run with the cache uses a writable numpy.memmap. With call limits, or with "
                'ServerInterface("inline"), calls whose results are in the cache write nothing to '
                'it. Return the values, or open the file with mode="r" if it is only read'
            )
        if is_manager_proxy(kind):
            warn(
                "a run with the cache uses an object of a multiprocessing.Manager. Calls whose "
                "results are in the cache do not run, so they write nothing to it. Return the "
                "values instead"
            )
            contents = value._getvalue() if kind.__name__ in _DATA_PROXIES else None
            return kind, *value.__reduce_ex__(PROTOCOL), None, [], [], contents
        if kind is object:
            installed = reduce_marker(value)
            return installed if installed[0] is getattr else (self.identify(value, place),)
        if markers.is_marker_class(kind):
            return kind, self.identify(value, place), *objects.attributes_and_slots(value)
        if issubclass(kind, enum.Enum):
            attributes = vars(value) if is_user_class(kind) else {}
            public = {name: item for name, item in attributes.items() if name != "_inverted_"}
            return kind, value._name_, value._value_, public
        if kind is functools._lru_cache_wrapper:
            return kind, value.cache_parameters(), without_docstring(vars(value))
        if kind in (types.GetSetDescriptorType, types.MemberDescriptorType):
            return value.__objclass__, value.__name__
        if kind is types.MethodType and not self._is_module_function(value):
            return value.__func__, value.__self__
        if kind.__name__ == "StepLabel" and kind.__module__.startswith(THIS_LIBRARY):
            # Omit the label's text, because it contains a line number.
            return kind, value.number, value.follows_batch
        if kind is property:
            return kind, value.fget, value.fset, value.fdel
        if kind.__name__ == "_tuplegetter":
            return kind, value.__reduce__()[1][0]
        if kind.__name__ in _TYPE_PARAMETERS and kind.__module__ == "typing":
            limits = getattr(value, "__bound__", None), getattr(value, "__constraints__", ())
            return kind, repr(value), *limits
        if kind.__module__ == "numpy" and kind.__name__ in ("ndarray", "memmap"):
            return _describe_array(value)
        if (kind.__module__, kind.__name__) == ("torch", "Tensor") and _is_dense(value):
            return _describe_tensor(value)
        if kind is weakref.WeakSet or (
            issubclass(kind, set | frozenset)
            and kind.__reduce__ in (set.__reduce__, frozenset.__reduce__)
        ):
            attributes = None if kind is weakref.WeakSet else objects.attributes_and_slots(value)
            return kind, self._order(value), attributes
        for module, name in ((os, "environ"), (sys, "stdout"), (sys, "stderr")):
            if value is getattr(module, name):
                self.record_name(module.__name__, name)
                return module, name
        return self._describe_reduced(value)

    def _is_module_function(self, method: types.MethodType) -> bool:
        """Return whether a method is exposed as a module-level function, like ``random.randint``.

        Each worker has its own instance behind such a function.
        """
        kind = type(method.__self__)
        module = sys.modules.get(kind.__module__)
        return not is_user_class(kind) and getattr(module, method.__name__, None) is method

    def _describe_reduced(self, value: Any) -> tuple[Any, ...]:
        # Existing cache keys of futures and pool results contain the standard classes.
        if issubclass(type(value), signals.Condition | signals.InterruptibleEvent):
            value = signals.copy_as_standard(value)
        kind: Any = type(value)
        reducer = self._process_reducers.get(kind)
        if issubclass(kind, threading.local) and kind.__reduce_ex__ is object.__reduce_ex__:
            reducer = reduce_thread_local
        reduced = (reducer or self._pickler.reducer_override)(value)
        # Existing cache keys digest the connection itself, not the placeholder that workers
        # receive.
        if reduced is NotImplemented or kind.__module__ == "multiprocessing.connection":
            reducer = copyreg.dispatch_table.get(kind)
            reduced = value.__reduce_ex__(PROTOCOL) if reducer is None else reducer(value)
        if isinstance(reduced, str):
            module = pickle.whichmodule(value, reduced)  # type: ignore[attr-defined]
            self.record_name(module, reduced)
            attributes = getattr(value, "__dict__", {})
            is_own = is_user_class(kind) or "__wrapped__" in attributes
            state = without_docstring(attributes) if is_own else None
            return kind, spell_module(module, reduced), reduced, state
        make, arguments, state, items, pairs, fill = (*reduced, None, None, None, None)[:6]
        if issubclass(kind, Broadcast) and make is load_broadcast:
            # Omit the id of the job that produced the broadcast.
            arguments = arguments[:1]
        # These fields do not affect the output, and existing cache keys do not include them.
        if kind is Cache:
            del arguments[1]["take_over"]
        if issubclass(kind, Cache) and kind.__reduce__ is Cache.__reduce__:
            del arguments[1]["per_item"]
        if issubclass(kind, Options) and kind.__reduce__ is Options.__reduce__:
            # Functions can refer to Options, and existing cache keys do not include these fields
            # either.
            for option in KEYWORD_OPTIONS:
                del arguments[1][option]
            # Without extra fields, use the positional form in which msgspec pickles a struct.
            if len(arguments[1]) == len(kind.__match_args__):
                make = kind
                arguments = tuple(arguments[1].values())
        if (kind.__module__, kind.__name__) == ("pydantic._internal._decorators", "Decorator"):
            # Omit the decorator's reference to its class, which contains a memory address.
            return kind, value.cls_var_name, value.func, value.info
        return kind, make, arguments, state, [*(items or ())], [*(pairs or ())], fill


def digest_builtin(value: Any, levels: int = BUILTIN_LEVELS) -> bytes | None:
    """Digest nested lists, tuples and dicts of numbers and strings, or return None for others.

    The result equals that of :class:`ValueDigester`, but is computed several times faster.
    """
    kind = type(value)
    if not levels:
        return None
    if kind is list:
        return _digest_builtins(b"list", value, levels)
    if kind is tuple:
        return _digest_builtins(b"tuple", value, levels)
    if kind is not dict:
        return None
    if len(value) < BATCHED_ENTRIES_MIN and {*map(type, value)} == {str}:
        keys = _digest_field_names(*value)
    else:
        keys = _digest_builtins(b"keys", [*value], levels)
    values = keys and _digest_builtins(b"values", [*value.values()], levels)
    return keys and values and digest_short(b"dict:" + keys + values)


@functools.lru_cache(maxsize=256)
def _digest_field_names(*names: str) -> bytes | None:
    return _digest_builtins(b"keys", names, 1)


def _digest_builtins(tag: bytes, values: Any, levels: int) -> bytes | None:
    if len(values) >= BATCHED_ENTRIES_MIN:
        digests = [tag, b" in batches:"]
        for at in range(0, len(values), BATCH_ENTRIES):
            if (digest := digest_plain(values[at : at + BATCH_ENTRIES])) is None:
                return None
            digests.append(digest)
        return digest_short(b"".join(digests))
    digests = [tag, b":"]
    for value in values:
        if (encode := _ATOMS.get(type(value))) is not None:
            digests.append(digest_short(encode(value)))
        elif (digest := digest_builtin(value, levels - 1)) is not None:
            digests.append(digest)
        else:
            return None
    return digest_short(b"".join(digests))


def _describe_connection_url(variable: str, secret: bytes) -> tuple[str, ...]:
    """Return the non-password components of a secret connection URL, or () for other secrets.

    They belong in the digest because a different database, user or schema gives different results.
    """
    text = secret.decode(errors="replace")
    if "://" in text:
        _, credentials, _, query = split_url(text)
        # A user name without a password can be an access token.
        user, has_password, _ = credentials.partition(":")
        return redact_url(text), user if has_password else "", redact(query)
    # The value can also be a connection string, such as "host=live user=me password=…".
    if variable.upper() == "DATABASE_URL":
        return (re.sub(r"(?i)(password|pwd)=[^\s;]*", "", text),)
    return ()


def without_docstring(attributes: Mapping[str, Any]) -> dict[str, Any]:
    return {name: value for name, value in attributes.items() if name != "__doc__"}


def _is_dense(tensor: Any) -> bool:
    is_special = tensor.is_meta or tensor.is_nested or tensor.is_quantized
    return str(tensor.layout) == "torch.strided" and not is_special


def _describe_tensor(tensor: Any) -> tuple[Any, ...]:
    """Describe a tensor by its elements, because its pickle contains a memory address."""
    ordered = tensor.detach().cpu().resolve_conj().resolve_neg().contiguous()
    flat = ordered.as_strided((ordered.numel(),), (1,))
    contents = digest_bytes(flat.view(sys.modules["torch"].uint8).numpy())
    form = str(tensor.dtype), tuple(tensor.shape), tensor.device.type, tensor.requires_grad
    return type(tensor), *form, contents, vars(tensor)


def _describe_array(array: Any) -> tuple[Any, ...]:
    # The buffers of object and string arrays contain pointers, so digest the elements instead.
    if array.dtype.hasobject or array.dtype.kind == "T":
        contents = array.ravel().tolist()
    else:
        ordered = array.T if array.flags.f_contiguous else array
        contents = digest_bytes(ordered.ravel().view("u1") if array.nbytes else b"")
    return type(array), array.dtype, array.shape, array.flags.f_contiguous, contents
