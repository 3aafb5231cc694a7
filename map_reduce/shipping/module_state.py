"""Takes a snapshot of the state of the user's modules, as a graph of objects.

``pickling/state.py`` defines the format. Modules, classes, functions and small containers become
nodes of the graph. Other objects, and the contents of large containers, become *pieces*: pickles
that can refer to nodes and to objects in earlier pieces.
"""

from __future__ import annotations

import enum
import functools
import inspect
import io
import marshal
import os
import pickle
import sys
import types
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import Any, NamedTuple, Protocol

from map_reduce.analysis.bytecode import find_lazily_initialised
from map_reduce.errors import with_article
from map_reduce.pickling import classes as pickling_classes
from map_reduce.pickling import (
    cloudpickle_internals,
    introspection,
    markers,
    ownership,
    state,
    unsent,
)
from map_reduce.pickling.arrays import ArrayPickler
from map_reduce.pickling.changes import DEPTH_MAX, has_plain_state
from map_reduce.pickling.cloudpickle_internals import is_sent_by_value
from map_reduce.pickling.introspection import (
    dispatch_implementations,
    locate,
    owning_module,
)
from map_reduce.pickling.lazy_imports import LAZY_IMPORT
from map_reduce.pickling.markers import ATOMS
from map_reduce.pickling.ownership import MAIN_NAMES, is_user_module
from map_reduce.pickling.pickler import replaced_original
from map_reduce.pickling.state import KEEP, ArrayPiece, ChunkReference, ObjectNode, PickledPiece
from map_reduce.shipping.used_names import names_and_strings_in

ENTRIES_MAX = 100
"""Maximum number of entries in a container whose entries get individual graph nodes.

Larger containers are pickled as a whole, which is faster.
"""
LEVELS_MAX = 6
"""Maximum nesting depth of a container whose entries get individual graph nodes."""
NODES_MAX = 5000
"""Maximum number of nested containers to expand into graph nodes. The rest are pickled whole."""
TABLE_ENTRIES = 10_000
"""Number of entries above which a container counts as a large table.

A large table is searched for shared objects only if a function can reach it.
"""
ATOM_BYTES_MAX = 4096
LARGE_BYTES = 16 << 20
"""Size above which a value is sent only as a digest, unless a function refers to it by name."""
REPLACED_BYTES_MIN = 16 << 20
"""Minimum size of arrays for a worker to replace its imported copies with the shared arrays."""

_PLAIN_CLASSES = (types.SimpleNamespace, functools.singledispatchmethod)

_PROCESS_PACKAGES = frozenset(
    ("threading", "logging", "multiprocessing", "concurrent", "asyncio", "subprocess", "tempfile")
)


class DependencyCollector(Protocol):
    """Collects the modules and the code on which the recorded objects depend."""

    def pickler(self, file: Any) -> ArrayPickler:
        """Return a pickler that records the modules its pickles refer to."""

    def add_buffers(self, buffers: Sequence[memoryview], /) -> Sequence[int]:
        """Add a pickle's out-of-band buffers to the bundle, and return their indexes."""

    def add_source(self, name: str) -> bool:
        """Add a module to the bundle, and return whether workers rebuild it from source."""

    def add_code(self, code: types.CodeType, namespace: dict[str, Any]) -> None:
        """Record the modules that a code object needs at run time."""

    def global_value(self, value: Any) -> Any:
        """Return the object to send in place of a global variable's value."""


class _Location(NamedTuple):
    """The path by which an object was first reached from a module."""

    name: str
    variable: str
    """The last variable or attribute name in the path."""
    level: int = 0
    """Number of containers and instances that enclose the object."""
    installed_level: int = 0
    """Number of enclosing objects that are instances of classes from installed packages."""


class _PickleWriter(NamedTuple):
    file: state.ChunkDigestFile
    pickler: pickle.Pickler
    references: state.ReferenceTracker
    size: int
    digest: bytes


class Snapshot:
    """An object graph of the state of the user's modules, built up with :meth:`add`.

    Args:
        assigned: the module attributes that the script's code assigns to, such as "db.connection".
    """

    def __init__(self, collector: DependencyCollector, bytes_max: int, assigned: set[str]) -> None:
        self._collector = collector
        self._bytes_max = bytes_max
        self._assigned = assigned
        self._installed = state.InstalledGlobals(sys.modules)
        self._nodes: list[ObjectNode] = []
        # The values are kept alive so that their ids cannot be reused.
        self._values: list[Any] = []
        self._numbers: dict[int, int] = {}
        # Maps an object's id to a reference, which pickles use instead of copying the object.
        self._known: dict[int, int | ChunkReference] = {}
        self._new: deque[tuple[int, _Location]] = deque()
        self._to_pickle: deque[tuple[int, _Location]] = deque()
        self._tables: dict[int, _Location] = {}
        self._writers: list[_PickleWriter] = []
        self._shared: set[int | ChunkReference] = set()
        self._containers = 0

    def add(self, modules: Iterable[types.ModuleType]) -> None:
        """Add modules and all objects that are reachable from them."""
        for module in modules:
            self._part(module, _Location(module.__name__, ""))
        while self._new or self._to_pickle:
            # Create all nodes before pickling anything, so that the pickles refer to the nodes
            # instead of containing copies of their objects.
            describe = self._describe if self._new else self._pickle
            number, location = (self._new or self._to_pickle).popleft()
            try:
                node = describe(number, self._values[number], location)
            except MemoryError:
                raise
            except Exception as error:  # noqa: BLE001  a user's metaclass can raise anything
                fingerprint = unsent.fingerprint(self._values[number])
                node = ObjectNode(state.UNSENT, location.name, (fingerprint, repr(error), False))
                self._known.pop(id(self._values[number]), None)
            self._nodes[number] = node._replace(
                is_installed=self._installed.find(self._values[number]) is not None
            )

    def add_tables(self, reached: set[int]) -> bool:
        """Pickle the large containers that were deferred, and return whether there were any.

        Containers that the functions can reach come first, because they can make others reachable.
        """
        numbers = sorted(reached & self._tables.keys()) or [*self._tables]
        for number in numbers:
            location = self._tables.pop(number)
            if number in reached or not self._add_tree(number):
                self._to_pickle.append((number, location))
        self.add(())
        return bool(numbers)

    def _add_tree(self, number: int) -> bool:
        node = self._nodes[number]
        file = state.ChunkDigestFile(self._bytes_max, 2 * self._bytes_max)
        pickler = state.TreePickler(file)
        try:
            pickler.dump(state.get_contents(node.form, self._values[number]))
        except (pickle.PicklingError, ValueError, RecursionError, state.PickleTooLargeError):
            return False
        self._nodes[number] = node._replace(piece=len(self._writers))
        digest = file.hash.digest()
        self._writers.append(
            _PickleWriter(file, pickler, state.ReferenceTracker({}), file.size, digest)
        )
        return True

    def reference_to(self, value: Any) -> int | ChunkReference | None:
        """Return the reference by which the job's functions refer to an object in the graph.

        Returns None if the object is not in the graph, or if pickle can find it by name.
        """
        reference = self._known.get(id(value))
        kind = type(value)
        if reference is None or issubclass(kind, types.ModuleType | enum.Enum):
            return None
        if issubclass(kind, type | types.FunctionType) and locate(value) is not None:
            return None
        self._shared.add(reference)
        return reference

    def find_reachable(self, names: set[str]) -> tuple[set[str], set[int]]:
        """Return the names and graph nodes that are reachable from code that uses these names."""
        names = {*names}
        variables: dict[Any, list[Any]] = defaultdict(list)
        for node in self._nodes:
            for name, part in node.parts if node.form == state.MODULE else ():
                variables[name].append(part)
        owners = {node.piece: number for number, node in enumerate(self._nodes)}

        def parts_for(references: Iterable[Any]) -> list[tuple[int]]:
            return [(item if type(item) is int else owners[item[0]],) for item in references]

        todo = [*parts_for(self._shared), *(part for name in names for part in variables[name])]
        seen: set[Any] = {KEEP}
        while todo:
            part = todo.pop()
            if type(part) is not tuple or part in seen:
                continue
            seen.add(part)
            node = self._nodes[part[0]]
            value = self._values[part[0]]
            if node.form != state.MODULE:
                todo += (item for entry in node.parts for item in entry)
            if node.form == state.INSTANCE:
                todo.append(node.detail[2])
            if node.form == state.CLASS:
                todo += ((self._numbers[id(b)],) for b in value.__mro__ if id(b) in self._numbers)
            if node.piece is not None:
                todo += parts_for(self._writers[node.piece].references.used)
            if node.form == state.FUNCTION:
                new = names_and_strings_in(value.__code__) - names
                names |= new
                todo += (part for name in new for part in variables[name])
        return names, {part[0] for part in seen - {KEEP}}

    def stale_caches(self, reached: set[int]) -> Iterator[tuple[str, str]]:
        """Yield (function, variable) for each ``lru_cache`` function whose results may be stale.

        Such a function has cached results and uses a variable that the script assigns to, so the
        results may predate the assignment.
        """
        for value in map(self._values.__getitem__, sorted(reached)):
            if type(value) is functools._lru_cache_wrapper and value.cache_info().currsize:
                function = introspection.unwrap(value)
                if type(function) is types.FunctionType:
                    module = function.__module__
                    names = names_and_strings_in(function.__code__)
                    for variable in sorted(self._assigned):
                        owner, _, name = variable.rpartition(".")
                        if name in names and (owner == module or owner.split(".")[-1] in names):
                            yield f"{module}.{function.__qualname__}", variable

    def finish(self, reached: set[int], spare_bytes: int) -> state.ModulesState:
        """Serialize the graph and return it.

        Args:
            reached: the nodes that are sent regardless of their size.
            spare_bytes: the maximum pickle size at which any other node's data is sent.

        Raises:
            PickleTooLargeError: the reachable nodes exceed the size limit.
        """
        needed = {piece for at in reached if (piece := self._nodes[at].piece) is not None}
        free_bytes = self._bytes_max - sum(self._writers[number].size for number in needed)
        if free_bytes < 0:
            raise state.PickleTooLargeError
        used = self._shared.union(*(writer.references.used for writer in self._writers))
        exported = defaultdict(list)
        for reference in used:
            if isinstance(reference, tuple):
                exported[reference[0]].append(reference[1])
        pieces: list[PickledPiece | ArrayPiece] = []
        picklers = [writer.pickler for writer in self._writers]
        views = Counter(
            address for of in picklers if isinstance(of, ArrayPickler) for address in of.allocations
        )
        for number, (file, pickler, references, size, digest) in enumerate(self._writers):
            data = None
            if number in needed or size <= min(free_bytes, spare_bytes):
                free_bytes -= 0 if number in needed else size
                contained = [*references.contained.values()]
                indexes = [0, *exported[number]] if contained else []
                pickler.persistent_id = _no_persistent_id  # type: ignore[method-assign]
                pickler.dump({index: contained[index] for index in indexes})
                data = None if file.chunks is None else b"".join(file.chunks)
            if isinstance(pickler, ArrayPickler) and pickler.buffers:
                numbers = () if data is None else self._collector.add_buffers(pickler.buffers)
                replaces = data is not None and _can_replace_import(pickler, views)
                pieces.append(ArrayPiece(data, size, digest, numbers, replaces))
            else:
                pieces.append(PickledPiece(data, size, digest, type(pickler) is state.TreePickler))
        return state.ModulesState([*self._final_nodes(reached)], pieces)

    def _final_nodes(self, reached: set[int]) -> Iterator[ObjectNode]:
        """Yield the graph's final nodes.

        Each instance of an installed class is marked with whether it can be updated in place. A
        package that manages the user's classes, such as an ORM, links its objects to those classes
        in ways that a copy does not reproduce. Such objects keep the value that the import gave
        them, unless the functions can reach them by name.
        """
        pairs = [*zip(self._nodes, self._values, strict=True)]
        classes = (value for node, value in pairs if node.form == state.CLASS)
        packages = {
            package for kind in classes for package in ownership.find_customizing_packages(kind)
        }
        for number, (node, value) in enumerate(pairs):
            is_linked = str(type(value).__module__).partition(".")[0] in packages
            if is_linked and number not in reached and node.form in (state.PICKLED, state.INSTANCE):
                reason = "it belongs to the models, and no function refers to it"
                detail = unsent.fingerprint(value), reason, False
                yield ObjectNode(state.UNSENT, node.name, detail, piece=node.piece)
            elif node.form == state.PICKLED:
                yield node._replace(detail=number in reached and not is_linked)
            else:
                yield node

    def _part(self, value: Any, location: _Location) -> Any:
        kind = type(value)
        if kind in ATOMS and (kind not in (str, bytes) or len(value) <= ATOM_BYTES_MAX):
            return value
        if id(value) not in self._numbers:
            self._numbers[id(value)] = len(self._nodes)
            self._new.append((len(self._nodes), location))
            self._nodes.append(ObjectNode(state.PICKLED, location.name))
            self._values.append(value)
        return (self._numbers[id(value)],)

    def _describe(self, number: int, value: Any, location: _Location) -> ObjectNode:
        if (name := self._installed_name(value)) is not None:
            return ObjectNode(state.NAMED, location.name, name)
        form = self._choose_form(value)
        if form == state.PICKLED:
            self._to_pickle.append((number, location))
            return ObjectNode(form, location.name)
        if form != state.COMPOSED:
            self._known[id(value)] = number
        token = markers.register(value) if markers.is_marker(value) else None
        node = ObjectNode(
            form, location.name, self._build_node_detail(form, value, location), token=token
        )
        if form == state.MARKER:
            return node
        if form == state.CLASS and node.detail[1] is not None:
            self._to_pickle.append((number, location))
        if form in (state.INSTANCE, state.MAPPING, state.COLLECTION):
            is_large = form != state.INSTANCE and len(value) > ENTRIES_MAX
            self._containers += bool(location.level)
            is_deep = location.level > LEVELS_MAX or (
                location.level and self._containers > NODES_MAX
            )
            if is_large and len(value) > TABLE_ENTRIES:
                self._tables[number] = location
                return node
            if is_large or is_deep or type(value) is set:
                self._to_pickle.append((number, location))
                return node
        return node._replace(parts=self._parts(form, value, location))

    def _installed_name(self, value: Any) -> tuple[str, str] | None:
        """Return (module, name) if workers can import the object from an installed module."""
        kind = type(value)
        if issubclass(kind, types.ModuleType):
            is_named = sys.modules.get(value.__name__) is value and not is_user_module(value)
            return (value.__name__, "") if is_named else None
        if issubclass(kind, type | types.FunctionType):
            named = locate(value)
            if named is None or is_user_module(named[0]) or is_sent_by_value(named[0]):
                return None
            is_users = kind is types.FunctionType and is_user_module(
                owning_module(value.__globals__)
            )
            return None if is_users else (named[0].__name__, named[1])
        home = self._installed.find(value)
        is_proxy = hasattr(kind, "__getattr__") and not ownership.is_user_class(kind)
        return home if home and (is_proxy or home[0] in ("sys", "os", "posix")) else None

    def _choose_form(self, value: Any) -> int:
        kind: Any = type(value)
        # The object is already contained in an earlier pickle.
        if id(value) in self._known:
            return state.PICKLED
        if issubclass(kind, types.ModuleType):
            is_listed = sys.modules.get(value.__name__) is value
            return state.MODULE if is_listed and self._is_imported(value) else state.PICKLED
        if issubclass(kind, type):
            is_imported = self._is_imported(sys.modules.get(value.__module__))
            return (
                state.CLASS
                if is_imported and not pickling_classes.reduce_derived_class(value)
                else state.PICKLED
            )
        if kind is types.FunctionType:
            return self._choose_function_form(value)
        if kind is object:
            return state.PICKLED if self._installed.find(value) else state.MARKER
        if kind in state.COMPOSITIONS:
            is_large = kind is tuple and len(value) > ENTRIES_MAX
            is_foreign = kind is types.MethodType and not ownership.is_user_class(
                type(value.__self__)
            )
            is_foreign |= hasattr(kind, "cache_info") and not is_user_module(
                sys.modules.get(value.__module__)
            )
            return state.PICKLED if is_large or is_foreign else state.COMPOSED
        if kind is types.CellType:
            return state.CELL
        if kind in state.MAPPINGS or kind in state.COLLECTIONS:
            return state.MAPPING if kind in state.MAPPINGS else state.COLLECTION
        if issubclass(kind, enum.Enum):
            is_member = value._name_ in kind.__members__ and self._is_imported(
                sys.modules.get(kind.__module__)
            )
            return state.INSTANCE if is_member else state.PICKLED
        is_plain = markers.is_marker_class(kind) and not ownership.find_customizing_packages(kind)
        return state.INSTANCE if is_plain or kind in _PLAIN_CLASSES else state.PICKLED

    def _choose_function_form(self, function: types.FunctionType) -> int:
        if dispatch_implementations(function) is not None:
            return state.PICKLED if function.__module__ in MAIN_NAMES else state.DISPATCHER
        owner = owning_module(function.__globals__)
        if owner is None or function.__module__ in MAIN_NAMES or replaced_original(function):
            return state.PICKLED
        # The function was created by a decorator from an installed package.
        if not is_user_module(owner):
            return state.FUNCTION
        if not self._is_imported(owner):
            return state.PICKLED
        self._collector.add_code(function.__code__, function.__globals__)
        return state.FUNCTION

    def _is_imported(self, module: types.ModuleType | None) -> bool:
        if module is None or module.__name__ in MAIN_NAMES or not is_user_module(module):
            return False
        return self._collector.add_source(module.__name__)

    def _build_node_detail(
        self, form: int, value: Any, location: _Location, refusal: str = ""
    ) -> Any:
        kind = type(value)
        if form == state.MODULE:
            return value.__name__
        if form == state.CLASS:
            for base in value.__bases__:
                self._part(base, _Location(base.__qualname__, ""))
            identifier = None if locate(value) else cloudpickle_internals.get_tracking_id(value)
            return (value.__module__, value.__qualname__), identifier
        if form == state.FUNCTION:
            return value.__globals__["__name__"], marshal.dumps(value.__code__)
        if form == state.COMPOSED:
            return kind.__module__, kind.__qualname__
        if form not in (state.INSTANCE, state.MAPPING, state.COLLECTION):
            return None
        variant = value.maxlen if kind is deque else None
        variant = value._name_ if issubclass(kind, enum.Enum) else variant
        factory = self._part(value.default_factory, location) if kind is defaultdict else None
        name = kind.__module__, kind.__qualname__
        return name, variant, self._part(kind, location), factory, refusal

    def _parts(self, form: int, value: Any, location: _Location) -> list[tuple[Any, Any]]:
        is_data = form in (state.INSTANCE, state.MAPPING, state.COLLECTION) or type(value) is tuple
        level = location.level + 1 if is_data else 0
        is_kept = _make_import_predicate(form, value)
        parts = []
        for key, member in state.get_entries(form, value):
            if form == state.FUNCTION and type(key) is int:
                variable = value.__code__.co_freevars[key]
                name = f"the variable {variable!r} of {location.name}"
            elif form in (state.CELL, state.COMPOSED) and not is_data:
                name = location.name
                variable = location.variable
            elif type(key) is str and form != state.MAPPING:
                name = f"{location.name}.{key}"
                variable = key
            else:
                shown = repr(key)[:40] if type(key) in ATOMS else "…"
                name = f"{location.name}[{shown}]"
                variable = location.variable
            inner = _Location(name, variable, level, location.installed_level)
            if is_kept(key, member):
                parts.append((key, KEEP))
                continue
            part = self._part(member, inner)
            parts.append((self._part(key, inner), part))
        return parts

    def _pickle(self, number: int, value: Any, location: _Location) -> ObjectNode:
        node = self._nodes[number]
        try:
            return node._replace(piece=self._write_pickle(node, value, location))
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  a user's __reduce__ can raise anything
            failure = "" if str(error).startswith("cannot pickle") else f" ({error})"
        if node.form == state.CLASS:
            return node
        if node.form != state.PICKLED:
            return node._replace(parts=self._parts(node.form, value, location))
        fingerprint = unsent.fingerprint(value)
        reason = (
            f"it is {with_article(fingerprint[0])}, which cannot be pickled{failure}, and "
            "importing its module gives a different value"
        )
        is_users = ownership.is_user_class(type(value))
        if location.installed_level < DEPTH_MAX and _is_attributes_only(value):
            self._known[id(value)] = number
            inner = location._replace(installed_level=location.installed_level + (not is_users))
            detail = self._build_node_detail(state.INSTANCE, value, location, reason)
            return ObjectNode(
                state.INSTANCE, location.name, detail, self._parts(state.INSTANCE, value, inner)
            )
        if location.name in self._assigned and len(fingerprint) == 1:
            # There is no way to verify that the import creates an equal object.
            fingerprint = ()
        is_optional = location.installed_level > 0 or location.variable in self._lazy_variables()
        return ObjectNode(state.UNSENT, location.name, (fingerprint, reason, is_optional))

    def _write_pickle(self, node: ObjectNode, value: Any, location: _Location) -> int:
        is_contents = node.form not in (state.PICKLED, state.CLASS)
        content = state.get_contents(node.form, value) if is_contents else value
        if node.form == state.PICKLED and not location.level:
            content = self._collector.global_value(value)
        if type(value) is io.TextIOWrapper and os.fstat(value.fileno()).st_size > LARGE_BYTES:
            raise ValueError("the file is too large to be copied")
        file = state.ChunkDigestFile(2 * self._bytes_max)
        references = state.ReferenceTracker(self._known)
        pickler = self._collector.pickler(file)
        if not (is_contents and state.is_flat(content)):
            pickler.persistent_id = references.persistent_id  # type: ignore[method-assign]
        defined = self._known.pop(id(value)) if node.form == state.CLASS else None
        try:
            pickler.dump(content)
        finally:
            if defined is not None:
                self._known[id(value)] = defined
        file.add_buffers(pickler.buffers)
        number = len(self._writers)
        self._writers.append(
            _PickleWriter(file, pickler, references, file.size, file.hash.digest())
        )
        self._known.update((key, (number, at)) for at, key in enumerate(references.contained))
        return number

    def _lazy_variables(self) -> set[str]:
        """Return the names of the variables that the modules initialize lazily.

        Workers can create such values themselves, so failing to send one is not an error.
        """
        codes = (
            value.__code__
            for node, value in zip(self._nodes, self._values, strict=True)
            if node.form == state.FUNCTION and node.detail[0] not in sys.stdlib_module_names
        )
        return {name for code in codes for name in find_lazily_initialised(code)}


def _can_replace_import(pickler: ArrayPickler, views: Counter[int]) -> bool:
    """Return whether a pickle's arrays are large and can replace a worker's imported copies.

    Arrays with views cannot be replaced, because the views would lose their link to them.

    Args:
        views: the number of arrays, across all pickles, that use each memory allocation.
    """
    is_large = pickler.buffer_bytes >= REPLACED_BYTES_MIN
    return is_large and all(views[address] == 1 for address in pickler.allocations)


def _no_persistent_id(value: Any) -> None:
    """A ``persistent_id`` hook that lets every object be pickled normally."""


def _is_attributes_only(value: Any) -> bool:
    """Return whether an unpicklable object can be sent attribute by attribute."""
    kind: Any = type(value)
    is_process_object = kind.__module__.partition(".")[0] in _PROCESS_PACKAGES
    is_compiled = kind.__new__ is not object.__new__ and not hasattr(kind.__new__, "__code__")
    return not is_compiled and not is_process_object and has_plain_state(value)


def _make_import_predicate(form: int, owner: Any) -> Callable[[Any, Any], bool]:
    """Return a predicate for the entries that Python or an installed package creates on import."""
    if form == state.MODULE:
        return lambda name, value: (
            type(value) is LAZY_IMPORT
            or (value is not None and sys.modules.get(f"{owner.__name__}.{name}") is value)
        )
    if form == state.INSTANCE and issubclass(type(owner), enum.Enum):
        return lambda name, value: (
            name.startswith("_")
            and name.endswith("_")
            and not (name == "_value_" and type(value) in (list, dict, set))
        )
    if form == state.INSTANCE:
        # ServerInterface uses this attribute to exclude the attributes of its session.
        excluded = inspect.getattr_static(type(owner), "_MAP_REDUCE_UNSENT", ())
        return lambda name, value: name in excluded
    if form != state.CLASS:
        return lambda key, value: False
    packages = ownership.find_customizing_packages(owner)

    def is_kept(name: str, value: Any) -> bool:
        kind = type(value)
        function = getattr(value, "__func__", None) if kind in state.COMPOSITIONS else value
        if introspection.is_mock(function):
            return False
        if type(function) is types.FunctionType:
            is_generated = function.__code__.co_filename.startswith("<")
            module = owning_module(function.__globals__)
            if module is None or (is_generated and module.__name__ not in MAIN_NAMES):
                return True
            return not is_user_module(module) and (
                module.__name__.partition(".")[0] in packages or name.startswith("__")
            )
        if name.startswith("__"):
            return bool(packages) or kind not in ATOMS or name in ("__module__", "__firstlineno__")
        if name in ("_abc_impl", "_is_protocol", "_field_defaults"):
            return True
        if issubclass(owner, enum.Enum) and name.startswith("_") and name.endswith("_"):
            return True
        if kind is property:
            return bool(packages) and not is_user_module(
                owning_module(getattr(value.fget, "__globals__", {}))
            )
        is_sent = kind in state.COMPOSITIONS or kind.__module__ == "functools"
        is_descriptor = hasattr(kind, "__get__") and not (is_sent or ownership.is_user_class(kind))
        return is_descriptor or kind.__module__.partition(".")[0] in packages

    return is_kept
