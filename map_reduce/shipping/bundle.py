"""Pickles a job's functions with their code bundle, which has everything they need from the script.

Objects that the script defines are sent by value, whereas nodes import the user's other modules
(see ``pickling/arrival.py``). :class:`BundleBuilder` discovers those modules while the functions
are being pickled::

    functions ──▶ modules whose objects they use, and that their code imports
    modules   ──▶ modules that they import                                    (modules.py)
              ──▶ their whole state, and the modules that it refers to        (module_state.py)
"""

from __future__ import annotations

import contextlib
import enum
import functools
import importlib
import io
import linecache
import marshal
import pickle
import sys
import threading
import types
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any

from map_reduce.analysis.bytecode import inner_code
from map_reduce.errors import FunctionError, MapReduceWarning
from map_reduce.pickling import (
    arrival,
    buffers,
    classes,
    cloudpickle_internals,
    markers,
    process_settings,
    rebuild,
)
from map_reduce.pickling.arrays import ArrayPickler
from map_reduce.pickling.changes import DELETED, Assignment, encode_change
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.introspection import get_sent_globals, is_mock, owning_module
from map_reduce.pickling.module_loader import ENDLESS_IMPORT
from map_reduce.pickling.ownership import MAIN_NAMES, find_import_site, is_user_module
from map_reduce.pickling.pickler import BY_VALUE, DeferredCall
from map_reduce.pickling.process_state import PROCESS
from map_reduce.pickling.stand_ins import installed_stand_ins
from map_reduce.pickling.working_folder import digest_folder_entries, get_folder_stamp
from map_reduce.shipping import monkeypatches, script
from map_reduce.shipping.installed_imports import select_packages
from map_reduce.shipping.modules import ModuleSources, UsedModules
from map_reduce.shipping.process_objects import (
    list_generator_types,
    process_object_reducers,
    reduce_copied_generator,
    reduce_thread_local,
    reseed_generator,
)
from map_reduce.shipping.used_names import MISSING, names_and_strings_in
from map_reduce.util import environment
from map_reduce.util.user_warnings import warn

if TYPE_CHECKING:
    from map_reduce.pickling import state
    from map_reduce.shipping import module_state
    from map_reduce.shipping.large_values import SeparateBuffers


_MAIN_ATTRIBUTES = ("__name__", "__doc__", "__package__", "__file__")


_NOT_DATA = frozenset(
    ("__name__", "__doc__", "__package__", "__file__", "__path__", "__spec__", "__loader__")
) | {"__cached__", "__builtins__", "__annotations__"}


_ANY_GLOBAL = frozenset(("globals", "eval", "exec", "__main__"))
"""Names that let code look up any global variable dynamically."""


_ANY_ATTRIBUTE = _ANY_GLOBAL | {"getattr", "hasattr", "vars", "dir", "attrgetter", "getmembers"}
"""Names that let code look up any attribute of a module dynamically."""


_ANY_MODULE = frozenset(("import_module", "__import__", "resolve_name"))
"""Names that let code look up any module dynamically, as ``sys.modules`` does."""


_CONTAINERS = frozenset((list, dict, set, bytearray, deque, defaultdict, Counter, OrderedDict))


NESTED_JOBS_MAX = 3
"""Maximum recursion depth for a module that starts a job when it is imported.

Some nesting is allowed because the module can stop the recursion itself, for example with an
environment variable.
"""


NAMED_DEFINITIONS = (type, types.FunctionType, functools._lru_cache_wrapper)
"""Types whose instances are pickled by name."""


_INTERNING_MODULES = frozenset(("builtins", "re"))
"""Modules whose objects can be interned or cached, so that unrelated modules may share them."""


_NEVER_COPIED = frozenset(("_thread", "threading", "queue", "sqlite3", "weakref"))

_SENT_MODULES: set[str] = set()
"""Names of the user's modules that this process has sent with any job."""

_INSTALLED: dict[str, types.ModuleType] = {}
"""Cache of the modules known not to be user modules. There can be thousands of them."""


def pickle_with_bundle(
    value: Any,
    bytes_max: int,
    *,
    private: bool = False,
    chained: bool = False,
    used: UsedModules | None = None,
    has_seed: bool = False,
    separate: SeparateBuffers | None = None,
    has_arguments: bool = True,
) -> bytes:
    """Pickle ``value`` together with its code bundle, in a form that ``pickle.loads`` can load.

    Args:
        private: whether to send all environment variables.
        chained: whether to include the current definitions of the classes that earlier jobs sent.
        used: collects the modules that ``value`` uses.
        has_seed: whether the job has a seed, in which case workers need not monitor its random
            generators.
        separate: collects the out-of-band buffers, which are then required to load the pickle.
        has_arguments: whether to include the script's arguments in ``sys.argv``.

    Raises:
        FunctionError: the pickle would be larger than ``bytes_max``.
        Exception: see :func:`map_reduce.pickling.dumps`.
    """
    create_builder = functools.partial(BundleBuilder, bytes_max, chained=chained, separate=separate)
    build_pickle = functools.partial(_build_pickle, value, private, has_seed, has_arguments)
    builder = create_builder()
    shared: frozenset[str] | None
    try:
        pickled = build_pickle(builder)
        shared = builder.modules_to_share
    except (FunctionError, MemoryError, MapReduceWarning):
        raise
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        shared = None
    # Start over if the first pass failed, or if it copied objects from modules that nodes import
    # anyway. The second pass refers to the modules' objects instead of copying them.
    if shared != frozenset():
        # Free the first pickle, which can be large.
        pickled = b""
        builder = create_builder(shared)
        pickled = build_pickle(builder)
    if builder.has_aliased_globals():
        builder = create_builder(shared)
        builder.separates_globals = False
        pickled = build_pickle(builder)
    if used is not None:
        builder.add_modules_to(used)
    return pickled


def _build_pickle(
    value: Any, private: bool, has_seed: bool, has_arguments: bool, builder: BundleBuilder
) -> bytes:
    # Input items can contain the script's markers.
    markers.register_members(sys.modules["__main__"])
    pickled = builder.pickle_functions(value)
    bundle = builder.build(private)._replace(import_sites=builder.trace_import_sites())
    if not has_arguments:
        del bundle.settings["argv"][1:]
    if not has_seed and (notes := builder.describe_generators()):
        bundle = bundle._replace(settings={**bundle.settings, "generators": notes})
    arrive = arrival.arrive
    if builder.sharing:
        pickled = builder.pickle_with_shared_objects(value)
        arrive = arrival.arrive_sharing
    return builder.pack(_prepend_bundle(pickle.dumps(bundle, PROTOCOL), pickled, arrive))


def _prepend_bundle(bundle: bytes, pickled: bytes, arrive: Callable[..., None]) -> bytes:
    """Prefix a pickle with a call of ``arrive(bundle)``, whose result is discarded.

    The prefix memoizes nothing, so the memo indexes in ``pickled`` remain valid.
    """
    # The first two bytes declare the pickle protocol.
    head, body = pickled[:2], memoryview(pickled)[2:]
    argument = pickle.BINBYTES8 + len(bundle).to_bytes(8, "little") + bundle
    return b"".join((head, _encode_call(arrive, argument), pickle.POP, body))


def _encode_call(function: Callable[..., Any], argument: bytes) -> bytes:
    """Return the pickle opcodes that call a function with one already pickled argument."""
    name = f"{function.__module__}\n{function.__name__}\n".encode()
    return pickle.GLOBAL + name + argument + pickle.TUPLE1 + pickle.REDUCE


def _encode_reference(reference: int | tuple[int, int]) -> bytes:
    """Return the pickle opcodes for an integer or a pair of integers."""
    if isinstance(reference, int):
        return pickle.BININT + reference.to_bytes(4, "little")
    return b"".join(map(_encode_reference, reference)) + pickle.TUPLE2


def _make_size_error(bytes_max: int) -> FunctionError:
    return FunctionError(
        f"the functions and the data that they use take more than {bytes_max >> 20} MiB. Pass "
        "that data as input, or read it inside the function"
    )


class _FunctionsFile(io.BytesIO):
    """An in-memory file that rejects writes beyond a size limit before allocating the memory."""

    def __init__(self, taken_bytes: int, bytes_max: int) -> None:
        super().__init__()
        self._taken_bytes = taken_bytes
        self._bytes_max = bytes_max

    def write(self, data: Any) -> int:
        # Large arrays are written as pickle buffers, which do not support len().
        size = memoryview(data).nbytes
        if self._taken_bytes + self.tell() + size > self._bytes_max:
            raise _make_size_error(self._bytes_max)
        return super().write(data)


class BundleBuilder:
    """Builds the code bundle of one job.

    Args:
        shared: modules whose objects are sent by reference, so that the script's functions use the
            same objects as the module does after a node has imported it. None means all modules.
            Objects from other modules, such as a data frame, are copied, which saves the import.
            Not every object can be copied, however; an SQLAlchemy engine is an example.
        chained, separate: see :func:`pickle_with_bundle`.
    """

    def __init__(
        self,
        bytes_max: int,
        shared: frozenset[str] | None = frozenset(),
        chained: bool = False,
        separate: SeparateBuffers | None = None,
    ) -> None:
        self._separate = separate
        self.separates_globals = separate is not None
        self._sent_globals: dict[int, Any] = {}  # id of a value -> result of separate_global()
        self._large_globals: list[tuple[Any, bytes]] = []  # (value, pickle) pairs
        self._chained = chained
        self.shared = shared
        self.modules_to_share: frozenset[str] = frozenset()
        """The modules whose objects were pickled as copies, although nodes import them anyway."""
        self.named_modules: set[str] = set()
        """Names of the modules that define the pickled objects."""
        self.packages: set[str] = set()
        """Top-level packages that the functions use and that must be installed on the nodes."""
        self.generator_flags: set[str] = set()
        self._functions: Any = None
        # The named modules, without those that only the settings and monkeypatches need.
        self._function_modules: set[str] = set()
        self._copied: set[str] = set()
        self._bytes_max = bytes_max
        self._taken_bytes = 0
        self._sources = ModuleSources()
        self._todo: list[Callable[[], None]] = []
        # The values are kept alive so that their ids cannot be reused.
        self._seen: dict[object, Any] = {}
        self._installed: dict[str, dict[str, Any]] = {}
        self._contents: dict[str, dict[str, bytes]] = {}
        self._lines: dict[str, dict[int, str]] = {}
        self._owners: dict[int, tuple[types.ModuleType, str]] | None = None
        self._main_by_name = False
        # All names that occur in code that is sent by value.
        self._names: set[str] = set()
        self._snapshot: module_state.Snapshot | None = None
        # The pickler's memo and out-of-band buffers from pickling the functions.
        self._memo: Any = {}
        self._buffers: list[memoryview] = []
        # Out-of-band buffers of the pickles that are nested in the bundle.
        self._nested_buffers: list[memoryview] = []
        self._is_in_snapshot = False
        self.markers = markers.MarkerRegistrar()
        self.sharing: list[tuple[Any, Any]] = []
        """Objects that the functions share with the modules, as (object, reference) pairs."""

    def pickle_value(self, value: Any, defining: str = "") -> bytes:
        """Pickle a value and record its dependencies.

        Args:
            defining: the module that nodes will rebuild from this value. That module is still empty
                when the value is loaded.
        """
        with _FunctionsFile(self._taken_bytes, self._bytes_max) as file:
            _TrackingPickler(file, self, defining, in_band=True).dump(value)
            data = file.getvalue()
        self._taken_bytes += len(data)
        return data

    def _pickle_with_buffers(self, value: Any) -> bytes:
        """Like :meth:`pickle_value`, but send the memory of large arrays out of band."""
        with _FunctionsFile(self._taken_bytes, self._bytes_max) as file:
            pickler = self.pickler(file)
            pickler.dump(value)
            data = file.getvalue()
        if self._taken_bytes + len(data) + pickler.buffer_bytes > self._bytes_max:
            raise _make_size_error(self._bytes_max)
        self._taken_bytes += len(data) + pickler.buffer_bytes
        if not pickler.buffers:
            return data
        call = DeferredCall(buffers.load_nested, (data, self.add_buffers(pickler.buffers)))
        return pickle.dumps(call, PROTOCOL)

    def add_buffers(self, added: Sequence[memoryview], /) -> Sequence[int]:
        """Add a nested pickle's out-of-band buffers to the bundle, and return their indexes."""
        self._nested_buffers += added
        return range(len(self._nested_buffers) - len(added), len(self._nested_buffers))

    def pack(self, pickled: bytes) -> bytes:
        """Join the functions' final pickle with all buffers, unless those are sent separately."""
        sent = [*self._nested_buffers, *self._buffers]
        if sent and len(pickled) + sum(buffer.nbytes for buffer in sent) > self._bytes_max:
            raise _make_size_error(self._bytes_max)
        if self._separate is None:
            return buffers.pack(pickled, sent, first=len(self._nested_buffers))
        self._separate.buffers = sent
        self._separate.first = len(self._nested_buffers)
        self._separate.pickles = [data for _, data in self._large_globals]
        return pickled

    def separate_global(self, value: Any, main: Mapping[str, Any]) -> Any:
        """Return the object to pickle in place of one of the script's global variables.

        Large plain data is replaced by a reference to a buffer. Other values are returned
        unchanged.
        """
        # Imported lazily because only pools need it.
        from map_reduce.shipping.large_values import pickle_large_global

        if id(value) not in self._sent_globals:
            self._sent_globals[id(value)] = value
            with _FunctionsFile(self._taken_bytes, self._bytes_max) as file:
                data = pickle_large_global(value, file)
            if data is not None:
                self._large_globals.append((value, data))
                names = [name for name, other in [*main.items()] if other is value]
                [number] = self.add_buffers([memoryview(data)])
                self._sent_globals[id(value)] = DeferredCall(buffers.load_global, (names, number))
        return self._sent_globals[id(value)]

    def has_aliased_globals(self) -> bool:
        """Return whether a separately pickled global shares an object with the rest of the bundle.

        The rest consists of the functions, the module state and the other separately pickled
        globals. Call :meth:`build` first.
        """
        if not self._large_globals:
            return False
        from map_reduce.shipping.large_values import iter_objects

        pickled = set(self._memo.copy())
        snapshot = self._snapshot
        previous = None
        for value, _ in sorted(self._large_globals, key=lambda pair: len(pair[1])):
            # The largest global comes last, so the ids of its objects are never stored.
            pickled.update(map(id, iter_objects(previous)))
            for part in iter_objects(value):
                if id(part) in pickled or (snapshot and snapshot.reference_to(part) is not None):
                    return True
            previous = value
        return False

    def pickle_functions(self, value: Any) -> bytes:
        """Pickle the job's functions and record their dependencies."""
        self._functions = value
        with _FunctionsFile(0, self._bytes_max) as file:
            pickler = _TrackingPickler(file, self, "", separates_globals=self.separates_globals)
            pickler.dump(value)
            self._memo, self._taken_bytes = pickler.memo, file.tell()
            self._buffers = pickler.buffers
            return file.getvalue()

    def pickle_with_shared_objects(self, value: Any) -> bytes:
        """Pickle the functions again, referring to the modules' objects instead of copying them.

        The shared objects are preloaded into the memo of both the pickler and the unpickler.
        """
        with _FunctionsFile(0, self._bytes_max) as file:
            pickler = _TrackingPickler(file, self, "", separates_globals=self.separates_globals)
            pickler.memo = {id(item): (at, item) for at, (item, _) in enumerate(self.sharing)}
            pickler.dump(value)
            pickled = file.getvalue()
            self._buffers = pickler.buffers
        calls = (
            _encode_call(arrival.get_shared_object, _encode_reference(reference))
            for _, reference in self.sharing
        )
        memoized = b"".join(call + pickle.MEMOIZE + pickle.POP for call in calls)
        return pickled[:2] + memoized + pickled[2:]

    def pickler(self, file: Any) -> ArrayPickler:
        """Return a pickler that reports the objects it pickles by name to this builder."""
        return _TrackingPickler(file, self, "")

    def trace_import_sites(self) -> tuple[tuple[str, int], ...]:
        """Return the (module, line) pairs at which imports started this job and its ancestors.

        Only imports that workers will repeat are included. Call :meth:`build` first.

        Raises:
            FunctionError: the same line has started so many of this job's ancestors that the
                recursion appears to be infinite.
        """
        site = find_import_site()
        if site is None:
            return PROCESS.import_sites
        name, line = site
        if not (self._sources.has(name) or name.partition(".")[0] in self.packages):
            return PROCESS.import_sites
        if PROCESS.import_sites.count(site) >= NESTED_JOBS_MAX:
            raise FunctionError(
                f"map cannot be sent to workers: {ENDLESS_IMPORT.format(name, line)}"
            )
        return (*PROCESS.import_sites, site)

    def add_modules_to(self, used: UsedModules) -> None:
        used.installed.update(self.packages)
        used.own.update(self._sources.list_names())
        used.pickled.update(self._function_modules)
        used.patched.update(self._installed, self._sources.sourceless)

    def build(self, private: bool) -> arrival.CodeBundle:
        """Return the code bundle with all dependencies of the values pickled so far."""
        main = vars(sys.modules["__main__"])
        rest = self._add_previously_sent_classes(main) if self._chained else []
        self._walk_all()
        rest += self._pickle_main_globals(get_sent_globals(main)) if self._main_by_name else ()
        # Determine the required packages now, because the settings and monkeypatches below can
        # involve packages that only the script uses.
        named = {name for name in self.named_modules if name in sys.modules}
        self._function_modules = named
        self.packages = select_packages(named | self._sources.others, self._sources.has)
        for (module, *path), value in monkeypatches.find_script_changes():
            self._add_change(module, path, value)
        settings = process_settings.capture_settings(self.pickle_value, private=private)
        settings["folder"] = get_folder_stamp()
        if not private:
            settings["folder_entries"] = digest_folder_entries()
        if monkeypatches.is_open_mocked():
            settings["mocks_open"] = True
        if "django" in settings:
            from map_reduce.pickling.django_settings import capture_changes

            settings["django_changes"] = capture_changes(self.pickle_value, private=private)
        if digests := self._add_commands():
            settings["command"] = digests
        self._walk_all()
        for (module, *path), value in self._sources.added_attributes():
            self._add_change(module, path, value)
        self._walk_all()
        modules_state = self._state()
        _SENT_MODULES.update(module.__name__ for module in self._sources.loaded())
        if files := process_settings.share_files():
            settings["files"] = files
        # Workers cannot search the compressed code for these paths, so list them here.
        if paths := self._sources.stream_paths():
            settings["stream_paths"] = paths
        self.modules_to_share = frozenset(filter(self._sources.has, self._copied))
        return arrival.CodeBundle(
            {name: main[name] for name in _MAIN_ATTRIBUTES if name in main},
            {file: sorted(snippets.items()) for file, snippets in self._lines.items()},
            settings,
            self._sources.collect(self._contents),
            {},
            rest,
            environment.collect_variables(whole=private),
            private,
            self._installed,
            modules_state,
            installed_stand_ins(),
        )

    def _add_commands(self) -> dict[str, dict[tuple[str, ...], int]]:
        """Add the package variables that a running console command has modified to the bundle.

        Returns digests of the other variables in those packages that the functions can reach.
        """
        digests: dict[str, dict[tuple[str, ...], int]] = {}
        for command in script.running_commands():
            names = (
                self._names
                if self._snapshot is None
                else self._snapshot.find_reachable(self._names)[0]
            )
            pickled = [value for _, value in self._memo.copy().values()]
            definitions = (value for value in pickled if issubclass(type(value), NAMED_DEFINITIONS))
            names = names | {definition.__name__ for definition in definitions}
            # A pool's calls, which alone have separate buffers, share their workers. State that
            # is sent with them can overwrite the work of the initializer.
            is_sent = self._separate is None or command.find_constants(names)
            changes = command.find_changes(names) if is_sent else {}
            for (module, *path), value in changes.items():
                self._add_change(module, path, value)
            for variable, digest in command.digest_variables(names).items():
                if variable not in changes:
                    digests.setdefault(variable[0], {})[variable[1:]] = digest
        return digests

    def _add_previously_sent_classes(self, main: Mapping[str, Any]) -> list[bytes]:
        """Add up-to-date definitions of classes that were sent with earlier jobs.

        The cluster may still store instances of these classes. The stored data contains only their
        earlier definitions. Classes from the user's modules are added through their modules, and
        the script's own classes are returned as pickles.
        """
        tracked: list[type] = cloudpickle_internals.list_tracked()
        names = _SENT_MODULES | {kind.__module__ for kind in tracked}
        for module in list_own_modules():
            if module.__name__ in names - MAIN_NAMES and any(
                issubclass(type(value), type) and value.__module__ == module.__name__
                for value in [*vars(module).values()]
            ):
                self._add_if_source_available(module)
        script_classes = {
            kind.__name__: kind
            for kind in tracked
            if kind.__module__ in MAIN_NAMES and main.get(kind.__name__) is kind
        }
        return [
            part
            for name, kind in script_classes.items()
            for part in self._pickle_in_parts({name: kind})
        ]

    def _add_if_source_available(self, module: types.ModuleType) -> None:
        """Add a module to the bundle only if its source is available.

        A module without source is sent by value, which could fail a job that never uses it.
        """
        sources = ModuleSources()
        sources.require(module.__name__)
        if sources.has_source(module.__name__):
            self.add_module(module)

    def _walk_all(self) -> None:
        """Add modules and their state until no new dependencies are discovered."""
        count = -1
        while count != len(self._seen):
            count = len(self._seen)
            self._complete_sourceless_modules()
            while self._todo:
                self._todo.pop()()
            new = [loaded for loaded in self._sources.loaded() if self._is_new((loaded.__name__,))]
            if new:
                if self._snapshot is None:
                    from map_reduce.shipping import module_state

                    free_bytes = self._bytes_max - self._taken_bytes
                    self._snapshot = module_state.Snapshot(
                        self, free_bytes, script.find_script_assignments()
                    )
                with self._snapshot_context():
                    self._snapshot.add(new)
            for module in self._dynamically_used_modules():
                if self._is_new(("looked up", module.__name__)):
                    self.add_module(module)

    @contextlib.contextmanager
    def _snapshot_context(self) -> Iterator[None]:
        """Treat objects pickled within the block as module state, which the job might not use."""
        self._is_in_snapshot = True
        try:
            yield
        finally:
            self._is_in_snapshot = False

    def _dynamically_used_modules(self) -> Iterator[types.ModuleType]:
        """Yield the modules that the job's code can access without an import statement."""
        names = (
            self._names if self._snapshot is None else self._snapshot.find_reachable(self._names)[0]
        )
        if not _ANY_MODULE.isdisjoint(names) or {"sys", "modules"} <= names:
            yield from script.list_script_modules(names - self._sources.sourceless.keys())
        is_any = not _ANY_ATTRIBUTE.isdisjoint(names)
        for package in self._sources.loaded():
            for name, value in [*vars(package).items()] if "__path__" in vars(package) else ():
                is_inside = sys.modules.get(f"{package.__name__}.{name}") is value
                if is_inside and is_user_module(value) and (name in names or is_any):
                    yield value

    def _state(self) -> state.ModulesState | None:
        """Return the modules' state, and record which objects the functions share with it."""
        if self._snapshot is None:
            return None
        pickled = [value for _, value in self._memo.copy().values()]
        while True:
            references = zip(pickled, map(self._snapshot.reference_to, pickled), strict=True)
            self.sharing = [pair for pair in references if pair[1] is not None]
            names, reached = self._snapshot.find_reachable(self._names)
            with self._snapshot_context():
                if not self._snapshot.add_tables(reached):
                    break
            self._walk_all()
        from map_reduce.pickling import state
        from map_reduce.shipping import module_state

        for function, variable in self._snapshot.stale_caches(reached):
            warn(
                f"{function} has cached results, and the script sets {variable}, which it uses. "
                "Workers compute these results again, with the current value. Call "
                f"{function}.cache_clear() before the job, so that the script does the same"
            )
        is_any = not _ANY_ATTRIBUTE.isdisjoint(names)
        try:
            return self._snapshot.finish(
                reached, self._bytes_max if is_any else module_state.LARGE_BYTES
            )
        except state.PickleTooLargeError:
            raise _make_size_error(self._bytes_max) from None

    def _pickle_main_globals(self, main: Mapping[str, Any]) -> list[bytes]:
        """Return all picklable globals of the script as a list of pickled dicts.

        Globals are pickled together because they can refer to each other. Those that may need an
        installed package are pickled individually, because the package can be missing on a node.
        """
        apart = []
        together = {}
        for name, value in [*main.items()]:
            if not name.startswith("__"):
                kind = type(value).__module__
                is_common = kind in sys.stdlib_module_names or is_user_module(sys.modules.get(kind))
                if is_common and not isinstance(value, type | types.ModuleType):
                    together[name] = value
                else:
                    apart.append({name: value})
        return [part for values in (together, *apart) for part in self._pickle_in_parts(values)]

    def _pickle_in_parts(self, values: dict[str, Any]) -> list[bytes]:
        """Pickle a dict of values. On failure, bisect it and omit the unpicklable values."""
        try:
            return [self._pickle_with_buffers(values)]
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  code that needs an omitted value raises NameError
            if len(values) < 2:
                return []
            pairs = [*values.items()]
            middle = len(pairs) // 2
            return [
                *self._pickle_in_parts(dict(pairs[:middle])),
                *self._pickle_in_parts(dict(pairs[middle:])),
            ]

    def add_named_object(self, module: types.ModuleType, name: str) -> None:
        """Record that one of a module's objects is pickled by name."""
        self.add_global(module, name.partition(".")[0])

    def add_source(self, name: str) -> bool:
        """Add a module to the bundle, and return whether workers rebuild it from source."""
        if not self._sources.has(name):
            self._sources.require(name)
        return name not in self._sources.sourceless

    def add_module(self, module: types.ModuleType) -> None:
        """Record that a module is pickled by name, so that code can use any of its attributes."""
        if not self.add_source(module.__name__) and self._is_new(module):
            for name in vars(module).keys() - _NOT_DATA:
                self._todo.append(functools.partial(self._add_if_possible, module, name))

    def add_code(self, code: types.CodeType, namespace: Mapping[str, Any]) -> None:
        """Record the modules that a code object uses or imports, since it will run on the nodes."""
        if self._is_new(code):
            package = namespace.get("__package__") or ""
            for name in self._sources.require_imports(code, package):
                self.add_used_module(sys.modules.get(name), code)
            for name in names_and_strings_in(code) & namespace.keys():
                if _is_module(namespace[name]) and not is_user_module(namespace[name]):
                    self.add_used_module(namespace[name], code)
            if namespace.get("__name__") in MAIN_NAMES and not _ANY_GLOBAL.isdisjoint(
                code.co_names
            ):
                self._main_by_name = True

    def add_code_by_value(self, code: types.CodeType, namespace: Mapping[str, Any]) -> None:
        """Like :meth:`add_code`, but also record the code's names, since it is sent by value."""
        self.add_code(code, namespace)
        self._names |= names_and_strings_in(code)

    def add_used_module(self, value: Any, code: types.CodeType) -> None:
        """If ``value`` is a module, record the parts of it that ``code`` depends on."""
        if not _is_module(value) or value.__name__ in MAIN_NAMES:
            return
        if not self._is_new((value.__name__, code)):
            return
        if not is_user_module(value):
            for (module, *path), replacement in monkeypatches.replaced_attributes(value, code):
                self._add_change(module, path, replacement)
        # A module that is not registered in sys.modules is sent by value instead.
        elif id(sys.modules.get(value.__name__)) == id(value):
            self.add_module(value)

    def global_value(self, value: Any) -> Any:
        """Return the object to send for a global's value. Random generators get a new seed."""
        if (new := reseed_generator(value)) is None:
            return value
        from map_reduce.pickling import generators

        if not generators.is_seeded(value):
            return new
        self.generator_flags.add("variable")
        return DeferredCall(rebuild.note_lost_seed, (new,))

    @functools.cached_property
    def streams(self) -> set[int]:
        """The ids of the random generators that keep their state, even if they seem unseeded."""
        from map_reduce.pickling import generators

        return generators.find_streams(self._functions)

    def describe_generators(self) -> list[str]:
        """Return the random generators that ``random_warnings.py`` should monitor."""
        uses_random = "random" in self.named_modules or "random" in self._sources.others
        names = {"random"} if uses_random else set()
        # Many packages use NumPy's global generator internally.
        if self.packages and "numpy.random" in sys.modules:
            names.add("numpy.random")
        if not names:
            return sorted(self.generator_flags)
        from map_reduce.pickling import generators

        found = generators.list_global_generators()
        seeded = {name for name in names & found.keys() if generators.is_seeded(found[name])}
        return sorted(self.generator_flags | seeded)

    def store_source_lines(self, code: types.CodeType, namespace: Mapping[str, Any]) -> None:
        """Store the source lines of code that is sent by value, for use in tracebacks."""
        snippets = self._lines.setdefault(code.co_filename, {})
        if code.co_firstlineno not in snippets:
            lines = linecache.getlines(code.co_filename, dict(namespace))
            last = max(line or 0 for part in inner_code(code) for _, _, line in part.co_lines())
            snippets[code.co_firstlineno] = "".join(lines[code.co_firstlineno - 1 : last])

    def find_owner(self, value: Any) -> tuple[types.ModuleType, str] | None:
        """Return the user module that holds this object as a global, and the global's name.

        Returns None if there is no such module, or if the object should be copied instead.
        """
        kind: Any = type(value)
        has_identity = _has_identity(value)
        if not has_identity and kind.__module__ in _INTERNING_MODULES:
            return None
        if self._owners is None:
            self._owners = {
                id(member): (module, name)
                for module in reversed(list_own_modules())
                if module.__name__ not in MAIN_NAMES and sys.modules.get(module.__name__) is module
                for name, member in [*get_sent_globals(vars(module)).items()]
            }
        location = self._owners.get(id(value))
        if (
            location is not None
            and self._is_in_snapshot
            and self._sources.has_source(location[0].__name__)
        ):
            # The snapshot already contains the object, and it is loaded before the module's state
            # is restored, so it cannot look the object up in the module.
            return None
        if location is None or has_identity or self.shared is None:
            return location
        name = location[0].__name__
        if name in self.shared:
            return location
        # Objects that are unhashable or hashed by identity may be mutable.
        if kind.__hash__ in (None, object.__hash__):
            self._copied.add(name)
        return None

    def add_global(self, module: types.ModuleType, name: str) -> None:
        """Record that the job uses one of a module's global variables."""
        if not self._is_in_snapshot:
            self._names.add(name)
        if self.add_source(module.__name__) or name in _NOT_DATA:
            return
        if self._is_new((module.__name__, name)):
            add = self._add_if_possible if self._is_in_snapshot else self._add_content
            self._todo.append(functools.partial(add, module, name))

    def _add_content(self, module: types.ModuleType, name: str) -> None:
        """Add the value of a global variable of a sourceless module to the bundle."""
        contents = self._contents.setdefault(module.__name__, {})
        if name not in contents:
            contents[name] = self.pickle_value(vars(module)[name], defining=module.__name__)

    def _add_if_possible(self, module: types.ModuleType, name: str) -> None:
        """Like :meth:`_add_content`, but add a placeholder if the value cannot be pickled.

        This is for variables that the job might never use.
        """
        try:
            self._add_content(module, name)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  a user's __reduce__ can raise anything
            from map_reduce.pickling import unsent

            placeholder = DeferredCall(
                unsent.UnsentValue, (f"{module.__name__}.{name}", str(error))
            )
            self._contents[module.__name__][name] = pickle.dumps(placeholder, PROTOCOL)

    @functools.cached_property
    def _assigned(self) -> set[str]:
        return script.find_script_assignments()

    def _add_change(self, module: str, path: Sequence[str], value: Any) -> None:
        """Add a monkeypatch of an installed module to the bundle."""
        name = ".".join((module, *path))
        problem = "cannot be pickled"
        try:
            change = DELETED if value is MISSING else encode_change(value, self.pickle_value)
        except FunctionError:
            change, problem = NotImplemented, "is too large to be sent"
        is_object = change is NotImplemented or isinstance(change, bytes | dict)
        if value is not MISSING and is_object and (is_mock(value) or name in self._assigned):
            if change is NotImplemented:
                from map_reduce.pickling.unsent import describe_value

                change = Assignment(name, None, problem, describe_value(value))
            else:
                change = Assignment(name, change, problem)
        elif change is NotImplemented:
            # The script has not necessarily changed this value, so workers keep their own.
            warn(
                f"{name} {problem}: map and reduce see the value from the import, without the "
                "script's change"
            )
            return
        changes = self._installed.setdefault(module, {})
        for part in path[:-1]:
            changes = changes.setdefault(part, {})
            if not isinstance(changes, dict):
                # The parent object is already sent as a whole, including this attribute.
                return
        changes[path[-1]] = change

    def _complete_sourceless_modules(self) -> None:
        """Add all globals of each sourceless module that another module imports."""
        for name, module in [*self._sources.sourceless.items()]:
            if name in self._sources.imported:
                self.add_module(module)

    def _is_new(self, value: Any) -> bool:
        key = value if isinstance(value, tuple) else id(value)
        if key in self._seen:
            return False
        self._seen[key] = value
        return True


def list_own_modules() -> list[types.ModuleType]:
    """Return all user modules that are currently imported."""
    own = []
    for name, module in sys.modules.copy().items():
        if _INSTALLED.get(name) is not module:
            if is_user_module(module):
                own.append(module)
            else:
                _INSTALLED[name] = module
    return own


def _is_module(value: Any) -> bool:
    # isinstance() would trigger the evaluation of a lazy object.
    return issubclass(type(value), types.ModuleType)


def _get_module_name(value: Any) -> str:
    """Return a module's name, or the name of the module that defines a function, class or type."""
    kind = type(value)
    if issubclass(kind, types.ModuleType):
        name = object.__getattribute__(value, "__dict__").get("__name__")
    elif issubclass(kind, type | types.FunctionType | types.BuiltinFunctionType):
        name = getattr(value, "__module__", None)
    else:
        name = getattr(kind, "__module__", None)
    return name if isinstance(name, str) else ""


def _has_identity(value: Any) -> bool:
    """Return whether a module's object must be sent by reference because its identity matters.

    This is false for objects that unrelated modules can share by chance, such as compiled patterns.
    """
    kind = type(value)
    if kind in _CONTAINERS or kind.__module__ in _NEVER_COPIED:
        return True
    owner = sys.modules.get(kind.__module__)
    return is_user_module(owner) and not isinstance(value, type | enum.Enum)


def _is_declared_after(value: Any, other: script.ScriptStatement) -> bool:
    """Return whether ``value`` is an SQLAlchemy model that the script defines after ``other``."""
    if not isinstance(value, type) or not classes.is_sqlalchemy_model(value):
        return False
    statement = script.find_statement(value.__name__)
    return statement is not None and statement.place > other.place


class _TrackingPickler(ArrayPickler):
    """A pickler that reports every object it pickles by name to a :class:`BundleBuilder`."""

    is_for_code = True

    def __init__(
        self,
        file: Any,
        builder: BundleBuilder,
        defining: str,
        in_band: bool = False,
        separates_globals: bool = False,
    ) -> None:
        super().__init__(file, in_band)
        self._separates_globals = separates_globals
        self._builder = builder
        self._defining = defining
        self._process_reducers = process_object_reducers()
        self._generator_types = list_generator_types()

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        self._builder.markers.register_if_marker(value)
        self._builder.named_modules.add(_get_module_name(value))
        if (reducer := self._process_reducers.get(kind)) is not None:
            return reducer(value)
        if kind.__name__ == "CPUDispatcher" and kind.__module__ == "numba.core.registry":
            from map_reduce.pickling.numba_functions import reduce_dispatcher

            if (reduced := reduce_dispatcher(value)) is not NotImplemented:
                return reduced
        if issubclass(kind, threading.local) and kind.__reduce_ex__ is object.__reduce_ex__:
            owner = sys.modules.get(kind.__module__)
            if is_user_module(owner) or self._builder.shared is None:
                return reduce_thread_local(value)
        if issubclass(kind, tuple) and hasattr(kind, "_make"):
            owners = [type(part) is dict and owning_module(part) for part in value]
            if any(owners):
                return kind, tuple(map(self._replace_module_globals, value, owners))
        reduced = super().reducer_override(value)
        # An installed module's own generator is pickled by name, and is not copied.
        if reduced is NotImplemented and issubclass(kind, self._generator_types):
            is_stream = id(value) in self._builder.streams
            return reduced if is_stream else reduce_copied_generator(value)
        return reduced

    def _replace_module_globals(self, value: Any, owner: types.ModuleType | bool | None) -> Any:
        """Replace a module's globals dict by a reference to the module's namespace on the node.

        Other values are returned unchanged. pydantic stores such dicts to resolve annotations.
        """
        return self.namespace(value, owner) if isinstance(owner, types.ModuleType) else value

    def reduce_own_object(self, value: Any, module: types.ModuleType, name: str) -> Any:
        if module.__name__ == self._defining:
            return BY_VALUE
        self._builder.add_named_object(module, name)
        return name

    def reduce_bound_method(self, owner: Any, name: str) -> Any:
        location = self._builder.find_owner(owner)
        if location is None or location[0].__name__ == self._defining:
            return NotImplemented
        module, variable = location
        self._builder.add_global(module, variable)
        return getattr, (DeferredCall(rebuild.get_global, (module.__name__, variable)), name)

    def class_by_value(self, value: type) -> Any:
        if classes.is_sqlalchemy_model(value):
            main = vars(sys.modules["__main__"])
            statement = script.find_statement(value.__name__)
            if statement is not None and main.get(value.__name__) is value:
                names = statement.names & main.keys() - {value.__name__}
                later = {name for name in names if _is_declared_after(main[name], statement)}
                identifier = cloudpickle_internals.get_tracking_id(value)
                self._builder.add_code_by_value(marshal.loads(statement.code), main)
                arguments = (
                    *(statement.code, value.__name__, identifier),
                    {name: main[name] for name in names - later},
                )
                state = {name: main[name] for name in later | statement.inner & main.keys()}
                return rebuild.run_statement, arguments, state, None, None, rebuild.fill_main
        return super().class_by_value(value)

    def reduce_own_module(self, module: types.ModuleType) -> Any:
        self._builder.add_module(module)
        return importlib.import_module, (module.__name__,)

    def namespace(self, globals_: Mapping[str, Any], owner: types.ModuleType | None) -> Any:
        if owner is None or owner.__name__ in MAIN_NAMES or not is_user_module(owner):
            return super().namespace(globals_, owner)
        self._builder.add_source(owner.__name__)
        return DeferredCall(rebuild.import_namespace, (owner.__name__,))

    def used_globals(
        self,
        function: types.FunctionType,
        owner: types.ModuleType | None,
        annotations: Mapping[str, Any],
    ) -> dict[str, Any]:
        code = function.__code__
        namespace = function.__globals__
        self._builder.add_code_by_value(code, namespace)
        self._builder.store_source_lines(code, namespace)
        for cell in function.__closure__ or ():
            # Reading an empty cell raises ValueError.
            with contextlib.suppress(ValueError):
                self._builder.add_used_module(cell.cell_contents, code)
        values = super().used_globals(function, owner, annotations)
        if owner is not None and owner.__name__ not in MAIN_NAMES and is_user_module(owner):
            for name in values:
                self._builder.add_global(owner, name)
            return {}
        for name, value in values.items():
            self._builder.add_used_module(value, code)
            if isinstance(value, type | types.FunctionType | types.ModuleType):
                continue
            if (generator := self._builder.global_value(value)) is not value:
                values[name] = generator
            elif (location := self._builder.find_owner(value)) is not None:
                module, variable = location
                self._builder.add_global(module, variable)
                values[name] = DeferredCall(rebuild.get_global, (module.__name__, variable))
            elif self._separates_globals and owner is sys.modules["__main__"]:
                values[name] = self._builder.separate_global(value, get_sent_globals(namespace))
        return values
