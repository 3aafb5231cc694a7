"""Defines the format in which the state of the user's modules is sent.

The state is a graph. Each module, class, function, closure variable, container and instance that
the modules can reach is a :class:`ObjectNode`, so two names for one object refer to one node. Other
objects, and the contents of large containers, are pickled as a :class:`PickledPiece`.

``shipping/module_state.py`` makes the graph, and ``restoring.py`` applies it in a worker process.
Both take objects apart with the functions of this module.
"""

from __future__ import annotations

import enum
import functools
import hashlib
import pickle
import sys
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce.pickling import objects, ownership
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.introspection import get_sent_globals, locate
from map_reduce.pickling.markers import ATOMS

MODULE, CLASS, FUNCTION, DISPATCHER, CELL, INSTANCE, MAPPING, COLLECTION = range(8)
"""Forms of nodes whose object is changed in place."""
COMPOSED, NAMED, MARKER, PICKLED, UNSENT = range(8, 13)
"""Forms of nodes whose object is kept or replaced as a whole."""

KEEP = ()
"""The part for a place that keeps the value that the import gave it."""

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

PieceReference = tuple[int, int]
"""The number of a piece, and the number of an object in it."""

_DISPATCHER_ATTRIBUTES = ("register", "dispatch", "registry", "_clear_cache")


class ObjectNode(NamedTuple):
    """One object of the script. A *part* is an atom, ``(number of a node,)`` or :data:`KEEP`."""

    form: int
    name: str
    """An expression for the object, for messages."""
    detail: Any = None
    """Says which object of the worker can be used for this one, or how to make a new one."""
    parts: Sequence[tuple[Any, Any]] = ()
    """The entries of the object, as parts for key and value."""
    piece: int | None = None
    """The piece with the whole object, or with its entries."""
    is_installed: bool = False
    """Whether the object is also a global variable of an installed module."""
    token: str | None = None
    """See ``markers.py``."""


class PickledPiece(NamedTuple):
    """A pickle that can refer to nodes, and to objects of earlier pieces."""

    data: bytes | None
    """Followed by a pickle of the objects that others refer to. None if it is too large."""
    size: int
    digest: bytes
    is_tree: bool = False
    """Whether :class:`TreePickler` has made it."""


class ArrayPiece(NamedTuple):
    """A piece with large arrays, whose memory is outside the pickle (``arrays.py``).

    It is a class of its own, so that all other pieces load in versions that do not know it.
    """

    data: bytes | None
    size: int
    digest: bytes
    """Of the pickle, followed by its buffers."""
    buffers: Sequence[int]
    """The numbers of its buffers (``buffers.py``)."""
    replaces_import: bool
    """Whether it replaces an equal object that the import has made, to free its memory."""


class ModulesState(NamedTuple):
    """The state of all modules that are sent."""

    nodes: Sequence[ObjectNode]
    pieces: Sequence[PickledPiece | ArrayPiece]


def get_entries(form: int, value: Any) -> list[tuple[Any, Any]]:
    """Return the keys and values that an object of this form consists of."""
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
        except ValueError:  # the variable has no value
            return []
    if form == INSTANCE:
        return [entry for part in objects.attributes_and_slots(value) for entry in part.items()]
    if form == MAPPING:
        return [*value.items()]
    return [*enumerate(value if form == COLLECTION else COMPOSITIONS[type(value)][0](value))]


def get_contents(form: int, value: Any) -> tuple[list[Any], list[Any]]:
    """Return the keys and the values of a container or an instance, for a piece."""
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
"""Immutable objects that can hold mutable ones: how to take them apart, and how to make them."""


def installed_globals() -> dict[int, tuple[str, str]]:
    """Return the module and name of the data in the globals of installed modules, by ``id``."""
    code = {*ATOMS, types.FunctionType, types.BuiltinFunctionType, type, types.ModuleType, tuple}
    return {
        id(value): (module_name, name)
        for module_name, module in reversed(sys.modules.copy().items())
        if type(module) is types.ModuleType and not ownership.is_user_module(module)
        for name, value in [*vars(module).items()]
        if type(value) not in code
    }


class TooLarge(Exception):
    """A pickle is larger than its limit."""


class PieceFile:
    """Computes the size and the digest of a pickle, and keeps it if it has at most ``kept_max``
    bytes."""

    def __init__(self, kept_max: int, size_max: int | None = None) -> None:
        self.chunks: list[bytes] | None = []
        self.size = 0
        self.hash = hashlib.sha256()
        self._kept_max = kept_max
        self._size_max = size_max

    def write(self, data: Any) -> None:
        data = data.raw() if hasattr(data, "raw") else data  # large arrays come as buffers
        self.size += len(data)
        if self._size_max is not None and self.size > self._size_max:
            raise TooLarge
        self.hash.update(data)
        if self.chunks is not None and self.size <= self._kept_max:
            self.chunks.append(bytes(data))
        else:
            self.chunks = None

    def add_buffers(self, buffers: Sequence[memoryview]) -> None:
        """Add memory that is outside the pickle to the size and the digest."""
        for buffer in buffers:
            self.size += buffer.nbytes
            self.hash.update(buffer)


class TreePickler(pickle.Pickler):
    """Pickles only built-in data, and repeats shared objects. That is many times faster."""

    def __init__(self, file: PieceFile) -> None:
        super().__init__(file, PROTOCOL)
        self.fast = True

    def reducer_override(self, value: Any) -> Any:
        raise pickle.PicklingError(f"{type(value).__name__} is not built-in data")


class ReferenceTracker:
    """Finds the objects that a piece refers to instead of containing them.

    Args:
        known: the node number or :data:`PieceReference` of objects, by ``id``.
    """

    def __init__(self, known: Mapping[int, Any]) -> None:
        self._known = known
        self.used: set[Any] = set()
        self.contained: dict[int, Any] = {}
        """The mutable objects in the piece by ``id``, in the order in which pickle met them."""

    def persistent_id(self, value: Any) -> Any:
        """See :mod:`pickle`."""
        kind: Any = type(value)
        if kind in ATOMS or kind is tuple:
            return None
        if (reference := self._known.get(id(value))) is not None:
            self.used.add(reference)
            return reference if type(reference) is int else "{}.{}".format(*reference)
        if locate(value) is None if kind is types.FunctionType else _is_mutable(kind):
            self.contained[id(value)] = value
        return None


@functools.lru_cache(maxsize=1024)
def _is_mutable(kind: Any) -> bool:
    if kind is object or issubclass(
        kind, type | types.ModuleType | enum.Enum | types.BuiltinFunctionType
    ):
        return False  # these keep their identity by other means
    if kind.__module__ == "typing" or kind.__module__.startswith(f"{ownership.THIS_LIBRARY}."):
        return False
    # Not ``kind.__hash__``, which runs descriptors: that of a mock makes a further mock.
    hashes = (vars(base)["__hash__"] for base in kind.__mro__ if "__hash__" in vars(base))
    return next(hashes) in (None, object.__hash__) or ownership.is_user_class(kind)


def is_flat(contents: tuple[list[Any], list[Any]]) -> bool:
    """Whether there are only atoms, so that pickle can run without a search for references."""
    return all(ATOMS.issuperset(map(type, part)) for part in contents)
