"""Defines the format in which the state of the user's modules is sent.

The state is an object graph. Every module, class, function, closure cell, container and instance
that is reachable from the modules is an :class:`ObjectNode`, so two names for the same object refer
to the same node. Other objects, and the contents of large containers, are pickled as *chunks*,
which stored names call "pieces" (:class:`PickledPiece`).

``shipping/module_state.py`` builds the graph, and ``restoring.py`` applies it in a worker process.
Both use the functions in this module to decompose objects.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import pickle
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce.pickling import objects, ownership
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.introspection import get_sent_globals, locate
from map_reduce.pickling.markers import ATOMS
from map_reduce.util.native import compiled

MODULE, CLASS, FUNCTION, DISPATCHER, CELL, INSTANCE, MAPPING, COLLECTION = range(8)
"""Kinds of graph nodes whose objects are updated in place."""
COMPOSED, NAMED, MARKER, PICKLED, UNSENT = range(8, 13)
"""Kinds of graph nodes whose objects are kept or replaced as a whole."""

KEEP = ()
"""Marks an entry that keeps the value that it received on import."""

MAPPINGS = frozenset((dict, defaultdict, Counter, OrderedDict))
COLLECTIONS = frozenset((list, set, deque))
_IMPORT_ATTRIBUTES = frozenset(
    ("__name__", "__package__", "__file__", "__path__", "__spec__", "__loader__", "__cached__")
) | {"__builtins__", "__annotations__", "__annotate__", "__conditional_annotations__"}
_IMPORT_ATTRIBUTES |= {"__warningregistry__"}
_FUNCTION_ATTRIBUTES = (
    *("__defaults__", "__kwdefaults__", "__dict__"),
    *("__doc__", "__module__", "__name__", "__qualname__"),
)

ChunkReference = tuple[int, int]
"""The index of a pickled chunk, and the index of an object inside that chunk."""

_DISPATCHER_ATTRIBUTES = ("register", "dispatch", "registry", "_clear_cache")


class ObjectNode(NamedTuple):
    """A node of the state graph, which represents one of the script's objects.

    A *part* is a primitive value, a ``(node number,)`` reference, or :data:`KEEP`.
    """

    form: int
    name: str
    """A Python expression that identifies the object in error messages."""
    detail: Any = None
    """Data that the worker needs to find its existing copy of the object, or to create a copy."""
    parts: Sequence[tuple[Any, Any]] = ()
    """The object's (key, value) entries, with each key and value encoded as a part."""
    piece: int | None = None
    """Index of the pickled chunk that contains the whole object, or its entries."""
    is_installed: bool = False
    """Whether the object is also a global variable of an installed module."""
    token: str | None = None
    """The token that preserves a sentinel's identity; see ``markers.py``."""


class PickledPiece(NamedTuple):
    """A pickled chunk of module state, which can refer to nodes and to objects in earlier
    chunks."""

    data: bytes | None
    """The pickled data, or None if it is too large.

    A second pickle follows the first. It lists the objects that are referenced from outside the
    chunk.
    """
    size: int
    digest: bytes
    is_tree: bool = False
    """Whether the chunk was written by :class:`TreePickler`."""


class ArrayPiece(NamedTuple):
    """A pickled chunk whose large arrays are stored in out-of-band buffers (``arrays.py``).

    This is a separate class so that releases without it can still load all other chunks.
    """

    data: bytes | None
    size: int
    digest: bytes
    """Digest of the pickle followed by its buffers."""
    buffers: Sequence[int]
    """Indices of the chunk's out-of-band buffers (``buffers.py``)."""
    replaces_import: bool
    """Whether the sent object replaces the worker's imported copy even if both are equal.

    Replacing the imported copy frees its memory.
    """


class ModulesState(NamedTuple):
    """The state of all user modules that are sent with a job."""

    nodes: Sequence[ObjectNode]
    pieces: Sequence[PickledPiece | ArrayPiece]


def get_entries(form: int, value: Any) -> list[tuple[Any, Any]]:
    """Decompose an object into (key, value) entries, according to its node kind ``form``."""
    if form == MODULE:
        items = [*get_sent_globals(vars(value)).items()]
        return [item for item in items if item[0] not in _IMPORT_ATTRIBUTES]
    if form == CLASS:
        return [*vars(value).items()]
    if form == FUNCTION:
        attributes = [(name, getattr(value, name)) for name in _FUNCTION_ATTRIBUTES]
        return [*attributes, *enumerate(value.__closure__ or ())]
    if form == DISPATCHER:
        attributes = [item for item in vars(value).items() if item[0] not in _DISPATCHER_ATTRIBUTES]
        return [*attributes, *value.registry.items()]
    if form == CELL:
        try:
            return [(0, value.cell_contents)]
        except ValueError:
            # The cell is empty.
            return []
    if form == INSTANCE:
        return [entry for part in objects.attributes_and_slots(value) for entry in part.items()]
    if form == MAPPING:
        return [*value.items()]
    return [*enumerate(value if form == COLLECTION else COMPOSITIONS[type(value)][0](value))]


def get_contents(form: int, value: Any) -> tuple[list[Any], list[Any]]:
    """Return the keys and the values of a container or instance, as two lists for pickling."""
    if form == COLLECTION:
        return [], [*value]
    entries = value if form == MAPPING else dict(get_entries(form, value))
    return [*entries], [*entries.values()]


def _make_cached_function(
    function: Any, maxsize: int | None, typed: bool, attributes: dict[str, Any]
) -> Any:
    cached = functools.lru_cache(maxsize, typed)(function)
    cached.__dict__ = attributes
    return cached


COMPOSITIONS: Mapping[type, tuple[Callable[[Any], Sequence[Any]], Callable[..., Any]]] = {
    tuple: (tuple, lambda *parts: parts),
    staticmethod: (lambda value: (value.__func__,), staticmethod),
    classmethod: (lambda value: (value.__func__,), classmethod),
    property: (lambda value: (value.fget, value.fset, value.fdel), property),
    types.MethodType: (lambda value: (value.__func__, value.__self__), types.MethodType),
    functools._lru_cache_wrapper: (
        lambda value: (value.__wrapped__, *value.cache_parameters().values(), vars(value)),
        _make_cached_function,
    ),
}
"""Maps immutable types that can contain mutable objects to (decompose, rebuild) functions."""


class InstalledGlobals:
    """An index of the data objects that are currently global variables of installed modules.

    Each job builds it anew, in the script and in every worker. There can be thousands of modules,
    so only those that hold a requested object are classified.
    """

    def __init__(self, modules: dict[str, Any]) -> None:
        self._modules = modules
        code_types = types.FunctionType, types.BuiltinFunctionType, type, types.ModuleType
        ignored: set[Any] = {*ATOMS, *code_types, tuple}
        if compiled is not None:
            self._find_variables = compiled.index_globals(modules, tuple(ignored))
            return
        index: dict[int, Any] = defaultdict(dict)
        for module_name, module in modules.copy().items():
            if type(module) is types.ModuleType:
                for name, value in vars(module).copy().items():
                    if type(value) not in ignored:
                        index[id(value)][module_name] = name
        self._find_variables = index.__getitem__

    def find(self, value: Any) -> tuple[str, str] | None:
        """Return an object's (module, name) in the earliest installed module that has it."""
        for module_name, name in self._find_variables(id(value)).items():
            # The module can have been unloaded since it was indexed.
            module = self._modules.get(module_name)
            if module is not None and not ownership.is_user_module(module):
                return module_name, name
        return None


class PickleTooLargeError(Exception):
    """Raised when a pickle exceeds its size limit."""


class ChunkDigestFile:
    """A file-like object that computes the size and hash of a pickle.

    It also keeps the data, unless the data exceeds ``kept_max`` bytes.
    """

    def __init__(self, kept_max: int, size_max: int | None = None) -> None:
        self.chunks: list[bytes] | None = []
        self.size = 0
        self.hash = hashlib.sha256()
        self._kept_max = kept_max
        self._size_max = size_max

    def write(self, data: Any) -> None:
        # Pickle passes large arrays as PickleBuffer objects.
        data = data.raw() if hasattr(data, "raw") else data
        self.size += len(data)
        if self._size_max is not None and self.size > self._size_max:
            raise PickleTooLargeError
        self.hash.update(data)
        if self.chunks is not None and self.size <= self._kept_max:
            self.chunks.append(bytes(data))
        else:
            self.chunks = None

    def add_buffers(self, buffers: Sequence[memoryview]) -> None:
        """Include out-of-band buffers in the size and the digest."""
        for buffer in buffers:
            self.size += buffer.nbytes
            self.hash.update(buffer)


class TreePickler(pickle.Pickler):
    """A much faster pickler for built-in data only. It has no memo, so it repeats shared
    objects."""

    def __init__(self, file: ChunkDigestFile) -> None:
        super().__init__(file, PROTOCOL)
        self.fast = True

    def reducer_override(self, value: Any) -> Any:
        raise pickle.PicklingError(f"{type(value).__name__} is not built-in data")


class ReferenceTracker:
    """Replaces already known objects with references during pickling, and records new objects.

    Args:
        known: maps an object's ``id`` to its node number or :data:`ChunkReference`.
    """

    def __init__(self, known: Mapping[int, Any]) -> None:
        self._known = known
        self.used: set[Any] = set()
        self.contained: dict[int, Any] = {}
        """The mutable objects inside the chunk by ``id``, in the order in which they were pickled.
        """

    def persistent_id(self, value: Any) -> Any:
        """Return the reference to a known object, or None to pickle the object inline."""
        kind: Any = type(value)
        if kind in ATOMS or kind is tuple:
            return None
        if (reference := self._known.get(id(value))) is not None:
            self.used.add(reference)
            return reference if type(reference) is int else "{}.{}".format(*reference)
        is_tracked = locate(value) is None if kind is types.FunctionType else _is_mutable(kind)
        if is_tracked:
            self.contained[id(value)] = value
        return None


@functools.lru_cache(maxsize=1024)
def _is_mutable(kind: Any) -> bool:
    # The identity of these objects is preserved by other means.
    if kind is object or issubclass(
        kind, type | types.ModuleType | enum.Enum | types.BuiltinFunctionType
    ):
        return False
    if kind.__module__ == "typing" or kind.__module__.startswith(f"{ownership.THIS_LIBRARY}."):
        return False
    # Avoid ``kind.__hash__``, which invokes descriptors. On a mock, that would create another mock.
    hashes = (vars(base)["__hash__"] for base in kind.__mro__ if "__hash__" in vars(base))
    return next(hashes) in (None, object.__hash__) or ownership.is_user_class(kind)


def is_flat(contents: tuple[list[Any], list[Any]]) -> bool:
    """Return whether all keys and values are primitive, so that no references need tracking."""
    return all(ATOMS.issuperset(map(type, part)) for part in contents)
