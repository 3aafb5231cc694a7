"""Pickle functions and items for nodes that do not have the user's modules.

Objects that the script defines are sent by value; nodes import its other modules (see
``pickling/arrival.py``). While the functions are pickled, :func:`pickle_with_cargo` finds these
modules::

    functions ──▶ modules whose objects they use, and that their code imports
    modules   ──▶ modules that they import                                    (client/sources.py)
              ──▶ their whole state, and the modules that it refers to        (client/snapshot.py)

Jobs and programs without these modules can also read items and results, so classes in them are sent
with their definitions (``map_reduce/pickling``).

Both ends know a class that was sent by value by an identifier. So instances that come back are of
the client's own class (:func:`unpickle`), and ``isinstance`` and ``is`` hold.

If pickling has failed, the smallest part that does not pickle is searched for, from the whole
object to the first part that does not pickle by itself, and so on. The search ends at an object
whose parts all pickle while the object itself does not: the message names this one.
"""

from __future__ import annotations

import builtins
import contextlib
import contextvars
import copy
import copyreg
import dis
import enum
import functools
import importlib
import io
import linecache
import marshal
import pickle
import re
import sys
import threading
import types
import warnings
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, BinaryIO

from map_reduce.client import sources
from map_reduce.client.sources import ModuleSources, inner_code, names_in
from map_reduce.counters import PlainSum
from map_reduce.errors import FunctionError, InputTypeError, shortened, shown
from map_reduce.job import Job
from map_reduce.pickling import (
    PROTOCOL,
    DataPickler,
    Pickler,
    ValuePickler,
    arrival,
    changes,
    dump_bytes,
    markers,
    objects,
    rebuild,
)
from map_reduce.pickling.changes import DELETED, change_of, has_plain_state
from map_reduce.pickling.objects import MAINS, THIS_LIBRARY, is_own, unwrapped
from map_reduce.pickling.pickler import BY_VALUE, Reference, annotations_of, owner_of
from map_reduce.readers.frames import FrameRows
from map_reduce.util import environment
from map_reduce.util.lazy import Late
from map_reduce.util.native import compiled

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    import inspect

    from cloudpickle import cloudpickle as machinery

    from map_reduce.client import snapshot
    from map_reduce.pickling import state, unsent
else:
    snapshot = Late("map_reduce.client.snapshot")
    state = Late("map_reduce.pickling.state")
    unsent = Late("map_reduce.pickling.unsent")
    inspect = Late("inspect")
    machinery = Late("cloudpickle.cloudpickle")

_MAIN_ATTRIBUTES = ("__name__", "__doc__", "__package__", "__file__")
_NOT_DATA = frozenset(
    ("__name__", "__doc__", "__package__", "__file__", "__path__", "__spec__", "__loader__")
) | {"__cached__", "__builtins__", "__annotations__"}
_BY_NAME = frozenset(("globals", "eval", "exec", "__main__"))
"""Code that uses one of these names can look up any global."""
_ANY_ATTRIBUTE = _BY_NAME | {"getattr", "hasattr", "vars", "dir", "attrgetter", "getmembers"}
"""Code that uses one of these names can look up any attribute of a module."""
_ANY_MODULE = frozenset(("import_module", "__import__", "resolve_name"))
"""Code that uses one of these names can look up any module, as with ``sys.modules``."""
_CONTAINERS = frozenset((list, dict, set, bytearray, deque, defaultdict, Counter, OrderedDict))
_SHARED = frozenset(("builtins", "re"))
"""Types whose objects several modules can share by chance."""
_NEVER_COPIED = frozenset(("_thread", "threading", "queue", "sqlite3", "weakref"))


def pickle_with_cargo(
    value: Any, bytes_max: int, *, private: bool = False, chained: bool = False
) -> bytes:
    """Return a pickle of ``value`` that first loads what it needs; ``pickle.loads`` opens it.

    Args:
        private: whether to send all environment variables.
        chained: whether to send the classes that earlier jobs have sent, as they are now.

    Raises:
        FunctionError: it would take more than ``bytes_max``.
        Exception: as :func:`map_reduce.pickling.dumps`.
    """
    gathering = _Gathering(bytes_max, chained=chained)
    shared: frozenset[str] | None
    try:
        pickled = _with_cargo(value, gathering, private)
        shared = gathering.shared_after_all
    except (FunctionError, MemoryError):
        raise
    except Exception:  # noqa: BLE001  a user's __reduce__ can raise anything
        shared = None
    if shared == frozenset():
        return pickled
    return _with_cargo(value, _Gathering(bytes_max, shared, chained), private)


def _with_cargo(value: Any, gathering: _Gathering, private: bool) -> bytes:
    markers.register_members(sys.modules["__main__"])  # items can contain them
    pickled = gathering.pickled_functions(value)
    cargo = gathering.cargo(private)
    if not gathering.sharing:
        return _begun_by(pickle.dumps(cargo, PROTOCOL), pickled)
    pickled = gathering.pickled_sharing(value)
    return _begun_by(pickle.dumps(cargo, PROTOCOL), pickled, arrival.arrive_sharing)


def _begun_by(cargo: bytes, pickled: bytes, arrive: Callable[..., None] = arrival.arrive) -> bytes:
    """Return a pickle that calls ``arrive(cargo)``, drops the result, and continues as ``pickled``.

    Nothing in the first part is memoized, so the memo numbers in the second part stay right.
    """
    head, body = pickled[:2], memoryview(pickled)[2:]  # the protocol
    argument = pickle.BINBYTES8 + len(cargo).to_bytes(8, "little") + cargo
    return b"".join((head, _call(arrive, argument), pickle.POP, body))


def _call(function: Callable[..., Any], argument: bytes) -> bytes:
    """Return the pickle instructions that call a function with one pickled argument."""
    name = f"{function.__module__}\n{function.__name__}\n".encode()
    return pickle.GLOBAL + name + argument + pickle.TUPLE1 + pickle.REDUCE


def _numbers(reference: int | tuple[int, int]) -> bytes:
    """Return the pickle instructions for a number or a pair of numbers."""
    if isinstance(reference, int):
        return pickle.BININT + reference.to_bytes(4, "little")
    return b"".join(map(_numbers, reference)) + pickle.TUPLE2


def _too_large(bytes_max: int) -> FunctionError:
    return FunctionError(
        f"the functions and the data that they use take more than {bytes_max >> 20} MiB. Pass "
        "that data as input, or read it inside the function"
    )


class _FunctionsFile(io.BytesIO):
    """Refuses to grow beyond a limit, before it takes the memory."""

    def __init__(self, taken_bytes: int, bytes_max: int) -> None:
        super().__init__()
        self._taken_bytes = taken_bytes
        self._bytes_max = bytes_max

    def write(self, data: Any) -> int:
        size = memoryview(data).nbytes  # large arrays come as buffers, which have no length
        if self._taken_bytes + self.tell() + size > self._bytes_max:
            raise _too_large(self._bytes_max)
        return super().write(data)


class _Gathering:
    """Collects the cargo of one job.

    Args:
        shared: modules that nodes import, so that functions of the script use the same objects as
            these modules do; None for all. From others, functions get copies of what they use, such
            as a data frame, which saves the import. An engine of SQLAlchemy, for example, cannot be
            copied.
        chained: as in :func:`pickle_with_cargo`.
    """

    def __init__(
        self, bytes_max: int, shared: frozenset[str] | None = frozenset(), chained: bool = False
    ) -> None:
        self._chained = chained
        self.shared = shared
        self.shared_after_all: frozenset[str] = frozenset()
        """Modules of which objects were copied, although nodes import them."""
        self._copied: set[str] = set()
        self._bytes_max = bytes_max
        self._taken_bytes = 0
        self._sources = ModuleSources()
        self._todo: list[Callable[[], None]] = []
        self._seen: dict[object, Any] = {}  # kept alive, so that no other object gets its id
        self._installed: dict[str, dict[str, Any]] = {}
        self._contents: dict[str, dict[str, bytes]] = {}
        self._lines: dict[str, dict[int, str]] = {}
        self._homes: dict[int, tuple[types.ModuleType, str]] | None = None
        self._main_by_name = False
        self._names: set[str] = set()  # in the code that is sent by value
        self._snapshot: snapshot.Snapshot | None = None
        self._memo: Any = None  # of the pickle of the functions
        self._is_in_snapshot = False
        self.markers = markers.Registrar()
        self.sharing: list[tuple[Any, Any]] = []
        """The objects that the functions share with the modules, and their references."""

    def pickled(self, value: Any, defining: str = "") -> bytes:
        """Pickle a value, and note what it needs.

        Args:
            defining: the module that nodes make from this value, and that is still empty then.
        """
        with _FunctionsFile(self._taken_bytes, self._bytes_max) as file:
            _NotingPickler(file, self, defining).dump(value)
            data = file.getvalue()
        self._taken_bytes += len(data)
        return data

    def pickled_functions(self, value: Any) -> bytes:
        """Pickle the functions of the job, and note what they need."""
        with _FunctionsFile(0, self._bytes_max) as file:
            pickler = self.pickler(file)
            pickler.dump(value)
            self._memo, self._taken_bytes = pickler.memo, file.tell()
            return file.getvalue()

    def pickled_sharing(self, value: Any) -> bytes:
        """Pickle the functions again, with references to the objects of the modules.

        These objects are put into the memo of pickle beforehand, at both ends.
        """
        with _FunctionsFile(0, self._bytes_max) as file:
            pickler = self.pickler(file)
            pickler.memo = {id(one): (at, one) for at, (one, _) in enumerate(self.sharing)}
            pickler.dump(value)
            pickled = file.getvalue()
        calls = (_call(arrival.shared, _numbers(reference)) for _, reference in self.sharing)
        memoized = b"".join(call + pickle.MEMOIZE + pickle.POP for call in calls)
        return pickled[:2] + memoized + pickled[2:]

    def pickler(self, file: Any) -> Pickler:
        """Return a pickler that notes what it sends by name."""
        return _NotingPickler(file, self, "")

    def cargo(self, private: bool) -> arrival.Cargo:
        """Return everything that the pickled values need."""
        main = vars(sys.modules["__main__"])
        rest = self._earlier_classes(main) if self._chained else []
        self._walk_all()
        rest += self._rest_of(main) if self._main_by_name else ()
        for (module, *path), value in sources.changed_by_script():
            self._tell(module, path, value)
        settings = changes.settings_taken(self.pickled)
        self._walk_all()
        for (module, *path), value in self._sources.added():
            self._tell(module, path, value)
        self._walk_all()
        modules_state = self._state()
        _SENT_MODULES.update(module.__name__ for module in self._sources.loaded())
        if paths := self._sources.stream_paths():  # workers cannot find them in compressed code
            settings["stream_paths"] = paths
        self.shared_after_all = frozenset(filter(self._sources.has, self._copied))
        return arrival.Cargo(
            {name: main[name] for name in _MAIN_ATTRIBUTES if name in main},
            {file: sorted(pieces.items()) for file, pieces in self._lines.items()},
            settings,
            self._sources.found(self._contents),
            {},
            rest,
            environment.variables_taken(whole=private),
            private,
            self._installed,
            modules_state,
        )

    def _earlier_classes(self, main: Mapping[str, Any]) -> list[bytes]:
        """Add the modules whose classes can be in data that the cluster holds, and return pickles
        of such classes of the script. That data has only their earlier definitions."""
        tracked: list[type] = [*machinery._DYNAMIC_CLASS_TRACKER_BY_CLASS]
        names = _SENT_MODULES | {kind.__module__ for kind in tracked}
        for module in _own_modules():
            if module.__name__ in names - MAINS and any(
                issubclass(type(value), type) and value.__module__ == module.__name__
                for value in [*vars(module).values()]
            ):
                self.meet_module(module)
        of_script = {
            kind.__name__: kind
            for kind in tracked
            if kind.__module__ in MAINS and main.get(kind.__name__) is kind
        }
        return [part for name, kind in of_script.items() for part in self._parts({name: kind})]

    def _walk_all(self) -> None:
        """Add modules and their state until nothing refers to further ones."""
        count = -1
        while count != len(self._seen):
            count = len(self._seen)
            self._complete_made_modules()
            while self._todo:
                self._todo.pop()()
            new = [one for one in self._sources.loaded() if self._is_new((one.__name__,))]
            if new:
                if self._snapshot is None:
                    left = self._bytes_max - self._taken_bytes
                    self._snapshot = snapshot.Snapshot(self, left, sources.assigned_by_script())
                with self._in_snapshot():
                    self._snapshot.add(new)
            for module in self._looked_up():
                if self._is_new(("looked up", module.__name__)):
                    self.meet_module(module)

    @contextlib.contextmanager
    def _in_snapshot(self) -> Iterator[None]:
        """Note that the job may never use what is pickled meanwhile."""
        self._is_in_snapshot = True
        try:
            yield
        finally:
            self._is_in_snapshot = False

    def _looked_up(self) -> Iterator[types.ModuleType]:
        """Yield the modules that code can get to without an import statement."""
        names = self._names if self._snapshot is None else self._snapshot.reached(self._names)[0]
        if not _ANY_MODULE.isdisjoint(names) or {"sys", "modules"} <= names:
            yield from sources.modules_of_script(names - self._sources.without.keys())
        is_any = not _ANY_ATTRIBUTE.isdisjoint(names)
        for package in self._sources.loaded():
            for name, value in [*vars(package).items()] if "__path__" in vars(package) else ():
                is_inside = sys.modules.get(f"{package.__name__}.{name}") is value
                if is_inside and is_own(value) and (name in names or is_any):
                    yield value

    def _state(self) -> state.ModulesState | None:
        """Return the state of the modules, and note what the functions share with it."""
        if self._snapshot is None:
            return None
        pickled = [value for _, value in self._memo.copy().values()] if self._memo else []
        while True:
            references = zip(pickled, map(self._snapshot.reference_to, pickled), strict=True)
            self.sharing = [pair for pair in references if pair[1] is not None]
            names, reached = self._snapshot.reached(self._names)
            with self._in_snapshot():
                if not self._snapshot.add_tables(reached):
                    break
            self._walk_all()
        for function, variable in self._snapshot.doubtful_caches(reached):
            warnings.warn(
                f"{function} has cached results, and the script sets {variable}, which it uses. "
                "Workers compute these results again, with the present value. Call "
                f"{function}.cache_clear() before the job, so that the script does the same",
                stacklevel=2,
            )
        is_any = not _ANY_ATTRIBUTE.isdisjoint(names)
        try:
            return self._snapshot.finish(
                reached, self._bytes_max if is_any else snapshot.LARGE_BYTES
            )
        except state.TooLarge:
            raise _too_large(self._bytes_max) from None

    def _rest_of(self, main: Mapping[str, Any]) -> list[bytes]:
        """Return all globals of the script that can be pickled, as pickled dicts. They are pickled
        together because they can refer to each other, but for those that need installed packages,
        because a node can lack one."""
        apart, together = [], {}
        for name, value in [*main.items()]:
            if not name.startswith("__"):
                kind = type(value).__module__
                is_common = kind in sys.stdlib_module_names or is_own(sys.modules.get(kind))
                if is_common and not isinstance(value, type | types.ModuleType):
                    together[name] = value
                else:
                    apart.append({name: value})
        return [part for values in (together, *apart) for part in self._parts(values)]

    def _parts(self, values: dict[str, Any]) -> list[bytes]:
        """Return one pickle of these values or, if that is impossible, several without those that
        cannot be pickled."""
        try:
            return [self.pickled(values)]
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  code that misses the value raises a NameError
            if len(values) < 2:
                return []
            pairs = [*values.items()]
            middle = len(pairs) // 2
            return [*self._parts(dict(pairs[:middle])), *self._parts(dict(pairs[middle:]))]

    # -------------------------------------------------------------- what the pickler meets

    def meet(self, module: types.ModuleType, name: str) -> None:
        """Note that an object of a module is sent by name."""
        self.reach(module, name.partition(".")[0])

    def imports(self, name: str) -> bool:
        """Send a module, and return whether workers make it from its source."""
        if not self._sources.has(name):
            self._sources.need(name)
        return name not in self._sources.without

    def meet_module(self, module: types.ModuleType) -> None:
        """Note that a module is sent by name, so that code can use all of its attributes."""
        if not self.imports(module.__name__) and self._is_new(module):
            for name in vars(module).keys() - _NOT_DATA:
                self._todo.append(functools.partial(self._add_if_possible, module, name))

    def run(self, code: types.CodeType, namespace: Mapping[str, Any]) -> None:
        """Note the modules that this code uses and imports, because it will run on the nodes."""
        if self._is_new(code):
            package = namespace.get("__package__") or ""
            for name in self._sources.need_imports(code, package):
                self.use(sys.modules.get(name), code)
            for name in names_in(code) & namespace.keys():
                if _is_module(namespace[name]) and not is_own(namespace[name]):
                    self.use(namespace[name], code)
            if namespace.get("__name__") in MAINS and not _BY_NAME.isdisjoint(code.co_names):
                self._main_by_name = True

    def run_by_value(self, code: types.CodeType, namespace: Mapping[str, Any]) -> None:
        """Do what :meth:`run` does, for code that is sent by value."""
        self.run(code, namespace)
        self._names |= names_in(code)

    def use(self, value: Any, code: types.CodeType) -> None:
        """Note what the code needs of a value, if that is a module."""
        if not _is_module(value) or value.__name__ in MAINS:
            return
        if not self._is_new((value.__name__, code)):
            return
        if not is_own(value):
            for (module, *path), mine in sources.replaced(value, code):
                self._tell(module, path, mine)
        elif id(sys.modules.get(value.__name__)) == id(value):  # others are sent by value
            self.meet_module(value)

    def global_value(self, value: Any) -> Any:
        """Return the object that is sent for a global variable with this value."""
        return _with_new_seed(value) or value

    def keep_lines(self, code: types.CodeType, namespace: Mapping[str, Any]) -> None:
        """Keep the source lines of code that is sent by value, for tracebacks."""
        pieces = self._lines.setdefault(code.co_filename, {})
        if code.co_firstlineno not in pieces:
            lines = linecache.getlines(code.co_filename, dict(namespace))
            last = max(line or 0 for part in inner_code(code) for _, _, line in part.co_lines())
            pieces[code.co_firstlineno] = "".join(lines[code.co_firstlineno - 1 : last])

    def home_of(self, value: Any) -> tuple[types.ModuleType, str] | None:
        """Return the user's module that has this very object, and the object's name there."""
        kind: Any = type(value)
        is_one_of_its_kind = _is_one_of_its_kind(value)
        if not is_one_of_its_kind and kind.__module__ in _SHARED:
            return None
        if self._homes is None:
            self._homes = {
                id(held): (module, name)
                for module in reversed(_own_modules())
                if module.__name__ not in MAINS and sys.modules.get(module.__name__) is module
                for name, held in [*vars(module).items()]
            }
        home = self._homes.get(id(value))
        if home is not None and self._is_in_snapshot and self._sources.has_source(home[0].__name__):
            return None  # the snapshot has it, and is loaded before the module has its state
        if home is None or is_one_of_its_kind or self.shared is None:
            return home
        name = home[0].__name__
        if name in self.shared:
            return home
        if kind.__hash__ in (None, object.__hash__):  # it can change
            self._copied.add(name)
        return None

    # -------------------------------------------------------------- walking

    def reach(self, module: types.ModuleType, name: str) -> None:
        """Note that a global variable of a module is used."""
        if not self._is_in_snapshot:
            self._names.add(name)
        if self.imports(module.__name__) or name in _NOT_DATA:
            return
        if self._is_new((module.__name__, name)):
            add = self._add_if_possible if self._is_in_snapshot else self._add_content
            self._todo.append(functools.partial(add, module, name))

    def _add_content(self, module: types.ModuleType, name: str) -> None:
        """Send a global variable of a module that has no source."""
        contents = self._contents.setdefault(module.__name__, {})
        if name not in contents:
            contents[name] = self.pickled(vars(module)[name], defining=module.__name__)

    def _add_if_possible(self, module: types.ModuleType, name: str) -> None:
        """Do what :meth:`_add_content` does, for a variable that the job may not use."""
        try:
            self._add_content(module, name)
        except MemoryError:
            raise
        except Exception as error:  # noqa: BLE001  a user's __reduce__ can raise anything
            placeholder = Reference(unsent.Placeholder, (f"{module.__name__}.{name}", str(error)))
            self._contents[module.__name__][name] = pickle.dumps(placeholder, PROTOCOL)

    def _tell(self, module: str, path: Sequence[str], value: Any) -> None:
        """Send a change of an installed module, or warn that this is impossible."""
        try:
            change = DELETED if value is sources.MISSING else change_of(value, self.pickled)
            problem = "cannot be pickled" if change is NotImplemented else ""
        except FunctionError:  # the functions may not use it
            problem = "is too large to be sent"
        if problem:
            warnings.warn(
                f"{'.'.join((module, *path))} {problem}: map and reduce see it as the import "
                "makes it, and not as the script has changed it",
                stacklevel=2,
            )
            return
        told = self._installed.setdefault(module, {})
        for part in path[:-1]:
            told = told.setdefault(part, {})
            if not isinstance(told, dict):
                return  # the whole object is sent
        told[path[-1]] = change

    def _complete_made_modules(self) -> None:
        """Send all globals of a module without a file if another module imports from it."""
        for name, module in [*self._sources.without.items()]:
            if name in self._sources.imported:
                self.meet_module(module)

    def _is_new(self, value: Any) -> bool:
        key = value if isinstance(value, tuple) else id(value)
        if key in self._seen:
            return False
        self._seen[key] = value
        return True


def _own_modules() -> list[types.ModuleType]:
    """Return the user's own modules that are loaded."""
    found = []
    for name, module in [*sys.modules.items()]:
        if _INSTALLED.get(name) is not module:
            if is_own(module):
                found.append(module)
            else:
                _INSTALLED[name] = module
    return found


_SENT_MODULES: set[str] = set()
"""The user's modules that this process has sent with any job."""

_INSTALLED: dict[str, types.ModuleType] = {}
"""Modules that are known not to be the user's own, because there can be thousands."""


def _is_module(value: Any) -> bool:
    return issubclass(type(value), types.ModuleType)  # isinstance would evaluate a lazy object


def _is_one_of_its_kind(value: Any) -> bool:
    """Whether an object must stay the same object as in a module, and not become a copy. False for
    objects that several modules can share by chance, such as a compiled pattern."""
    kind = type(value)
    if kind in _CONTAINERS or kind.__module__ in _NEVER_COPIED:
        return True
    owner = sys.modules.get(kind.__module__)
    return is_own(owner) and not isinstance(value, type | enum.Enum)


def functions_of(member: Any) -> Iterator[types.FunctionType]:
    """Yield the functions that a member of a class consists of."""
    if isinstance(member, property):
        found = [member.fget, member.fset, member.fdel]
    else:
        found = [getattr(member, "__func__", None) or getattr(member, "func", None) or member]
    yield from (unwrapped(one) for one in found if isinstance(one, types.FunctionType))


def _with_new_seed(value: Any) -> Reference | None:
    """Return what makes a random generator like this one with another seed, because all workers
    would draw the same numbers; None for other objects.

    This is for global variables. Generators in a list, one for each item, keep their seeds.
    """
    kind = type(value)
    if (kind.__module__, kind.__name__) not in _GENERATORS:
        return None
    if hasattr(value, "bit_generator"):
        return Reference(rebuild.generator, (kind, type(value.bit_generator)))
    return Reference(rebuild.seeded, (kind,))


_GENERATORS = frozenset(
    (
        ("random", "Random"),
        ("numpy.random._generator", "Generator"),
        ("numpy.random.mtrand", "RandomState"),
        ("torch._C", "Generator"),
    )
)


def _context_variable(variable: contextvars.ContextVar[Any]) -> Any:
    nothing = contextvars.Context()
    given = {}
    with contextlib.suppress(LookupError):
        given["default"] = nothing.run(variable.get)
    with contextlib.suppress(LookupError):
        given["value"] = variable.get()
    return rebuild.context_variable, (variable.name, given)


def _weak_dict(held: Any) -> Any:
    return type(held), (), [*held.items()], None, None, rebuild.fill_weak


def _weak_proxy(proxy: Any) -> Any:
    return weakref.proxy, (proxy.__init__.__self__,)


def _thread_local(local: Any) -> Any:
    return copyreg.__newobj__, (type(local),), vars(local)  # type: ignore[attr-defined]


def _thread_pool(pool: Any) -> Any:
    if sys.version_info >= (3, 14):
        given = pool._create_worker_context()
        first = (given.initializer, given.initargs)
    else:
        first = (pool._initializer, pool._initargs)
    return type(pool), (pool._max_workers, pool._thread_name_prefix, *first)


def _process_pool(pool: Any) -> Any:
    return type(pool), (pool._max_workers, None, pool._initializer, pool._initargs)


def _connections(pool: Any) -> Any:
    """Return a pool of SQLAlchemy without its connections."""
    return pool.recreate().__reduce_ex__(PROTOCOL)


_MADE_ANEW: Mapping[type, Callable[[Any], Any]] = {
    type(threading.Lock()): lambda lock: (threading.Lock, ()),
    type(threading.RLock()): lambda lock: (threading.RLock, ()),
    threading.local: _thread_local,
    contextvars.ContextVar: _context_variable,
    weakref.ReferenceType: lambda reference: (rebuild.weak_reference, (reference(),)),
    weakref.ProxyType: _weak_proxy,
    weakref.CallableProxyType: _weak_proxy,
    weakref.WeakSet: lambda held: (weakref.WeakSet, (), [*held], None, None, rebuild.fill_weak),
    weakref.WeakKeyDictionary: _weak_dict,
    weakref.WeakValueDictionary: _weak_dict,
}
"""Objects that belong to one process. ``map`` gets a new one of the same kind, as after a fork; a
lock is free there."""

_POOLS = {
    ("concurrent.futures.thread", "ThreadPoolExecutor"): _thread_pool,
    ("concurrent.futures.process", "ProcessPoolExecutor"): _process_pool,
    ("sqlalchemy.pool.impl", "QueuePool"): _connections,
    ("sqlalchemy.pool.impl", "NullPool"): _connections,
    ("sqlalchemy.pool.impl", "SingletonThreadPool"): _connections,
}
"""The same for types whose modules may not be loaded; they are looked up by name."""


def _made_anew() -> Mapping[type, Callable[[Any], Any]]:
    loaded = {
        getattr(sys.modules[module], name): make
        for (module, name), make in _POOLS.items()
        if module in sys.modules
    }
    return {**_MADE_ANEW, **loaded}


def _is_declared_after(value: Any, other: sources.Statement) -> bool:
    """Whether this is another such class, whose statement comes later."""
    if not isinstance(value, type) or not objects.is_declared(value):
        return False
    statement = sources.statement_of(value.__name__)
    return statement is not None and statement.place > other.place


class _NotingPickler(Pickler):
    """A pickler that notes the objects that are sent by name."""

    def __init__(self, file: Any, gathering: _Gathering, defining: str) -> None:
        super().__init__(file, protocol=PROTOCOL)
        self._gathering = gathering
        self._defining = defining
        self._made_anew = _made_anew()

    def reducer_override(self, value: Any) -> Any:
        kind = type(value)
        self._gathering.markers.note(value)
        if (anew := self._made_anew.get(kind)) is not None:
            return anew(value)
        if issubclass(kind, threading.local) and kind.__reduce_ex__ is object.__reduce_ex__:
            owner = sys.modules.get(kind.__module__)
            if is_own(owner) or self._gathering.shared is None:
                return _thread_local(value)
        if issubclass(kind, tuple) and hasattr(kind, "_make"):
            owners = [type(part) is dict and owner_of(part) for part in value]
            if any(owners):
                return kind, tuple(map(self._without_globals, value, owners))
        return super().reducer_override(value)

    def _without_globals(self, value: Any, owner: types.ModuleType | bool | None) -> Any:
        """Return a module's globals as those of the module on the node; other values as they are.
        pydantic keeps them for annotations."""
        return self.namespace(value, owner) if isinstance(owner, types.ModuleType) else value

    def of_own(self, value: Any, module: types.ModuleType, name: str) -> Any:
        if module.__name__ == self._defining:
            return BY_VALUE
        self._gathering.meet(module, name)
        return name

    def of_object(self, owner: Any, name: str) -> Any:
        home = self._gathering.home_of(owner)
        if home is None or home[0].__name__ == self._defining:
            return NotImplemented
        module, its_name = home
        self._gathering.reach(module, its_name)
        return getattr, (Reference(rebuild.global_of, (module.__name__, its_name)), name)

    def class_by_value(self, value: type) -> Any:
        if objects.is_declared(value):
            main = vars(sys.modules["__main__"])
            statement = sources.statement_of(value.__name__)
            if statement is not None and main.get(value.__name__) is value:
                names = statement.names & main.keys() - {value.__name__}
                later = {name for name in names if _is_declared_after(main[name], statement)}
                identifier = machinery._get_or_create_tracker_id(value)
                self._gathering.run_by_value(marshal.loads(statement.code), main)
                made = (
                    *(statement.code, value.__name__, identifier),
                    {name: main[name] for name in names - later},
                )
                state = {name: main[name] for name in later | statement.inner & main.keys()}
                return rebuild.run_statement, made, state, None, None, rebuild.fill_main
        return super().class_by_value(value)

    def own_module(self, module: types.ModuleType) -> Any:
        self._gathering.meet_module(module)
        return importlib.import_module, (module.__name__,)

    def namespace(self, known: Mapping[str, Any], owner: types.ModuleType | None) -> Any:
        if owner is None or owner.__name__ in MAINS or not is_own(owner):
            return super().namespace(known, owner)
        self._gathering.imports(owner.__name__)
        return Reference(rebuild.namespace_of, (owner.__name__,))

    def uses(
        self,
        function: types.FunctionType,
        owner: types.ModuleType | None,
        annotations: Mapping[str, Any],
    ) -> dict[str, Any]:
        code, namespace = function.__code__, function.__globals__
        self._gathering.run_by_value(code, namespace)
        self._gathering.keep_lines(code, namespace)
        for cell in function.__closure__ or ():
            with contextlib.suppress(ValueError):  # the cell is not filled yet
                self._gathering.use(cell.cell_contents, code)
        found = super().uses(function, owner, annotations)
        if owner is not None and owner.__name__ not in MAINS and is_own(owner):
            for name in found:
                self._gathering.reach(owner, name)
            return {}
        for name, value in found.items():
            self._gathering.use(value, code)
            if isinstance(value, type | types.FunctionType | types.ModuleType):
                continue
            if (generator := _with_new_seed(value)) is not None:
                found[name] = generator
            elif (home := self._gathering.home_of(value)) is not None:
                module, its_name = home
                self._gathering.reach(module, its_name)
                found[name] = Reference(rebuild.global_of, (module.__name__, its_name))
        return found


# ------------------------------------------------------------------ pickling functions and items


FUNCTIONS_BYTES_MAX = 1 << 30
"""Largest size of the functions, which every worker process holds in memory."""


def pickle_functions(job: Job, *, private: bool = False, chained: bool = False) -> bytes:
    """Return the pickled tuple (map, reduce, combine or None, sort, sort_values, save_as), with
    everything that the functions need of the user's modules.

    Args:
        private: only this user's own workers on this machine see the pickle, so it can contain all
            environment variables, secrets included.
        chained: the input is in the cluster already, as the results of a job or as a dataset.

    Raises:
        FunctionError: a function does not pickle; the message names the object and the path to it.
            Or the functions are too large.
    """
    return _pickled(
        job,
        functools.partial(
            pickle_with_cargo, bytes_max=FUNCTIONS_BYTES_MAX, private=private, chained=chained
        ),
    )


def pickle_functions_by_value(job: Job) -> bytes:
    """Return the same tuple, for this process: each unpickling gives functions that share no global
    with others."""
    return _pickled(job, _by_value)


_ROLES = ("map", "reduce", "combine", "sort", "sort_values", "save_as")


def _pickled(job: Job, pickled: Callable[[Any], bytes]) -> bytes:
    functions: tuple[Any, ...] = tuple(getattr(job, role) for role in _ROLES)
    try:
        return pickled(_with_sums(*functions))
    except (MemoryError, FunctionError):
        raise
    except Exception as error:  # a user's __reduce__ can raise anything
        bare = without_unused(functions, lambda value: _failure(value, pickled) is None)
        if bare is not None:
            functions = bare
            if _failure(bare, pickled) is None:
                return pickled(_with_sums(*bare))
        for role, function in zip(_ROLES, functions, strict=True):
            found = find_unpicklable(function, pickled)
            if found is not None:
                advice = advice_for_function(found)
                raise FunctionError(
                    f"{role} cannot be sent to workers: {found} {advice}"
                ) from error
        raise FunctionError(f"the functions cannot be pickled: {error}") from error


def _with_sums(map: Any, reduce: Any, combine: Any, *others: Any) -> tuple[Any, ...]:
    return map, recognised(reduce), recognised(combine), *others


def recognised(function: Any) -> Any:
    """Return the function; as a PlainSum if it is ``def f(key, values): return sum(values)``, with
    any names.

    Its bytecode must be identical to the template's, and ``sum`` must be the built-in one. A
    function that does the same in another way is not recognised.
    """
    if type(function) is not types.FunctionType or function.__globals__.get("sum", sum) is not sum:
        return function
    own = function.__globals__.get("__builtins__", builtins)
    if (own if isinstance(own, dict) else vars(own)).get("sum") is not sum:
        return function
    return PlainSum(function) if _shape(function.__code__) == _SHAPE_OF_SUM else function


def _plain_sum(key: Any, values: Any) -> Any:
    return sum(values)


_NESTED = 0x10  # ``inspect.CO_NESTED``, without the import


def _shape(code: types.CodeType) -> tuple[object, ...]:
    """What a function does, without the names in it."""
    return (
        code.co_code,
        code.co_names,
        code.co_argcount,
        code.co_kwonlyargcount,
        code.co_freevars,
        code.co_cellvars,
        # ignore postponed annotations, a docstring (a flag since Python 3.14), and whether it is
        # defined inside a function
        code.co_flags & ~(0x1000000 | 0x4000000 | _NESTED),
    )


_SHAPE_OF_SUM = _shape(_plain_sum.__code__)


class _MarkingPickler(ValuePickler):
    """Pickles by value, and keeps the identity of markers. Those with mutable attributes are
    copied, because the functions run in this process and must not change the script's objects."""

    def __init__(self, file: Any, protocol: int = PROTOCOL) -> None:
        super().__init__(file, protocol)
        self._markers = markers.Registrar()

    def reducer_override(self, value: Any) -> Any:
        if markers.has_containers(value):
            return NotImplemented
        self._markers.note(value)
        return super().reducer_override(value)


def _by_value(value: Any) -> bytes:
    return dump_bytes(value, _MarkingPickler)


def _as_data(value: Any) -> bytes:
    return dump_bytes(value, DataPickler)


def pickle_items(items: Sequence[Any], first_index: int = 0, keyed: bool = False) -> bytes:
    """Return the pickled list of items or, if ``keyed``, of (key, value) pairs.

    ``first_index``: number of the first item, for messages.

    Raises:
        InputTypeError: an item does not pickle; the message has its number or key, and the object.
    """
    try:
        if isinstance(items, FrameRows):
            return _as_data(items)
        plain = list(items)
        data = None if compiled is None else compiled.Pairs().dumped(plain)
        return _as_data(plain) if data is None else data
    except MemoryError:
        raise
    except Exception as error:  # a user's __reduce__ can raise anything
        for where, part in _parts(items, first_index, keyed):
            found = find_unpicklable(part, _as_data)
            if found is not None:
                raise InputTypeError(
                    f"{where} cannot be sent to workers: {found} Pass what map needs to make it."
                ) from error
        raise InputTypeError(f"the items cannot be pickled: {error}") from error


def unpickle(data: bytes) -> Any:
    """Unpickle results, with instances of the classes that this process already has.

    It recognises definitions of classes that came from here, and leaves these classes unchanged:
    ``pickle.loads`` would overwrite their attributes with those of the copy.

    Raises:
        Exception: any exception that the user's unpickling code raises.
    """
    return unpickle_next(io.BytesIO(data))


def unpickle_next(file: BinaryIO) -> Any:
    """Return the value of the file's next pickle, as :func:`unpickle`. Raises EOFError at its
    end."""
    return _Unpickler(file).load()


def _parts(items: Sequence[Any], first_index: int, keyed: bool) -> Iterator[tuple[str, Any]]:
    for index, item in enumerate(items, first_index):
        if keyed:
            key, value = item
            yield f"the key {shown(key)}", key
            yield f"the value of key {shown(key)}", value
        else:
            yield f"item {index}", item


_MAKE_CLASSES = (
    objects.make_class,
    objects.make_by_package,
    objects.make_enum,
    rebuild.make_struct,
)


class _Unpickler(pickle.Unpickler):
    """Leaves the classes that this process already has unchanged."""

    def __init__(self, file: BinaryIO) -> None:
        super().__init__(file)
        self._known: set[type] = set()

    def find_class(self, module: str, name: str) -> Any:
        found = super().find_class(module, name)
        if found in _MAKE_CLASSES or name in ("_make_skeleton_class", "_make_skeleton_enum"):
            return functools.partial(self._find_or_make, found)
        if found in (rebuild.begin_class, rebuild.fill_class) or name == "_class_setstate":
            return functools.partial(self._fill, found)
        return found

    def _find_or_make(self, make: Any, *arguments: Any) -> type:
        known: type | None = machinery._DYNAMIC_CLASS_TRACKER_BY_ID.get(arguments[-2])
        if known is None:
            return make(*arguments)  # type: ignore[no-any-return]
        self._known.add(known)  # another one would register with its installed base classes
        return known

    def _fill(self, fill: Any, made: type, state: Any) -> type:
        if made not in self._known:
            fill(made, state)
        return made


# ----------------------------------------------------------------------
# Attributes that a job does not use, of the object whose methods are its functions, or define them.
#
# Many programs look like this::
#
#     class App:
#         def __init__(self):
#             self.server, self.database = ServerInterface(), connect()
#
#         def map(self, number, line): ...
#
#         def run(self):
#             self.server.startup(data, self.map, lambda word, counts: self.total(counts))
#
# Servers, connections and similar objects cannot be sent. If ``map`` does not use them, the object
# is sent without them. An attribute counts as used if the code of the function, or of a method that
# it names, contains its name. If a used attribute does not pickle, that is an error, as everywhere.


_OF_ITS_LIFE = frozenset(
    ("__init__", "__new__", "__post_init__", "__enter__", "__exit__", "__del__")
)
_NOT_CALLED = _OF_ITS_LIFE | {"__call__"}
"""Of installed classes also this: calling a test of ``unittest`` runs it."""


def without_unused(
    functions: Sequence[Any], pickles: Callable[[Any], bool]
) -> tuple[Any, ...] | None:
    """Return the same functions, whose objects lack unused attributes that do not pickle; None if
    there are no such attributes."""
    methods = [one for one in functions if _is_of_an_object(one)]
    local = _local_functions(functions)
    around = [cell.cell_contents for one in local for cell in _filled(one)]
    owners = [method.__self__ for method in methods]
    # A copy must not do at its end what the object does.
    owners += [one for one in around if has_plain_state(one) and not hasattr(one, "__del__")]
    bare: dict[int, Any] = {}
    for owner in {id(owner): owner for owner in owners}.values():
        of_it = [method.__func__ for method in methods if method.__self__ is owner]
        used = _names_used(type(owner), [*of_it, *local])
        left = [
            name
            for name, value in [*vars(owner).items()]
            if name not in used and not pickles(value)
        ]
        if left:
            bare[id(owner)] = made = copy.copy(owner)
            for name in left:
                del vars(made)[name]
    if not bare:
        return None
    bare |= _with_others_around(local, bare)
    return tuple(
        types.MethodType(one.__func__, bare[id(one.__self__)])
        if _is_of_an_object(one) and id(one.__self__) in bare
        else bare.get(id(one), one)
        for one in functions
    )


def _local_functions(functions: Sequence[Any]) -> list[types.FunctionType]:
    """Return those of the functions that use variables of a function around them, and the local
    functions among these variables."""
    found: dict[int, types.FunctionType] = {}
    todo = [*functions]
    while todo:
        one = todo.pop()
        if isinstance(one, types.FunctionType) and one.__closure__ and id(one) not in found:
            found[id(one)] = one
            todo += [cell.cell_contents for cell in _filled(one)]
    return [*found.values()]


def _filled(function: types.FunctionType) -> Iterator[types.CellType]:
    for cell in function.__closure__ or ():
        with contextlib.suppress(ValueError):  # its variable has no value yet
            _ = cell.cell_contents
            yield cell


def _with_others_around(
    functions: Sequence[types.FunctionType], others: Mapping[int, Any]
) -> dict[int, types.FunctionType]:
    """Return copies of local functions, by the ``id`` of each, around which are these objects."""
    cells = {id(cell): types.CellType() for one in functions for cell in one.__closure__ or ()}
    made: dict[int, types.FunctionType] = {}
    for one in functions:
        around = tuple(cells[id(cell)] for cell in one.__closure__ or ())
        made[id(one)] = new = types.FunctionType(
            one.__code__, one.__globals__, one.__name__, one.__defaults__, around
        )
        new.__kwdefaults__ = one.__kwdefaults__
        functools.update_wrapper(new, one)
        vars(new).pop("__wrapped__")
        vars(new).update(vars(one))
    for one in functions:
        for cell in _filled(one):
            held = cell.cell_contents
            cells[id(cell)].cell_contents = made.get(id(held), others.get(id(held), held))
    return made


def _is_of_an_object(function: Any) -> bool:
    return isinstance(function, types.MethodType) and has_plain_state(function.__self__)


def _names_used(kind: type, functions: Sequence[types.FunctionType]) -> set[str]:
    """Return the names in the code of these methods, and of the class's methods that they name.
    Strings count, too, because ``getattr`` can use them."""
    names: set[str] = set()
    todo = [*functions, *_special(kind)]
    while todo:
        found = set(_names_in(todo.pop())) - names
        names |= found
        for base in kind.__mro__:
            for name in found & vars(base).keys():
                todo += functions_of(vars(base)[name])
    return names


def _special(kind: type) -> Iterator[types.FunctionType]:
    """Yield the methods that Python calls by itself."""
    for base in kind.__mro__:
        others = _OF_ITS_LIFE if is_own(sys.modules.get(base.__module__)) else _NOT_CALLED
        for name, member in vars(base).items():
            if name.startswith("__") and name not in others:
                yield from functions_of(member)


def _names_in(function: types.FunctionType) -> Iterator[str]:
    for code in inner_code(function.__code__):
        yield from code.co_names
        yield from (constant for constant in code.co_consts if type(constant) is str)


# ------------------------------------------------------------------ what does not pickle


STEPS_MAX = 20
"""Largest depth of the search."""

TRIALS_MAX = 2000
"""Largest number of parts that are pickled as a test."""

_Part = tuple[str, Any]  # how the parent refers to it ("uses the global 'x'"), and the part


def find_unpicklable(value: Any, dumps: Callable[[Any], bytes]) -> str | None:
    """Return a sentence that names the part of ``value`` that does not pickle; None if all does.

    For example: it uses the global 'connection' (sqlite3.Connection), which cannot be pickled.
    """
    error = _failure(value, dumps)
    if error is None:
        return None
    way: list[str] = []
    culprit, seen, trials = value, {id(value)}, 0
    while len(way) < STEPS_MAX and not (_is_too_deep(error) and _is_data(culprit)):
        if type(culprit).__module__.startswith(f"{THIS_LIBRARY}.client."):
            break  # its parts tell a user nothing
        for how, part in _referred(culprit):
            trials += 1
            if id(part) in seen or trials > TRIALS_MAX:
                continue
            seen.add(id(part))
            failure = _failure(part, dumps)
            if failure is not None:
                if _is_too_deep(failure) and _is_linked(culprit, part):
                    continue  # one of many linked objects is enough
                culprit, error = part, failure
                way.append(f"{how} ({_type_name(part)})")
                break
        else:
            break
    reached = ", which ".join(way) if way else f"is {_with_article(culprit)}"
    if _is_too_deep(error):
        return f"it {reached}, which is nested too deeply to be pickled."
    return f"it {reached}, which cannot be pickled{_reason(error)}."


def advice_for_function(sentence: str) -> str:
    """Return advice about a function, for a ``sentence`` of :func:`find_unpicklable`."""
    if "too deeply" in sentence:
        return "Make it flatter."
    if "global 'get_ipython'" in sentence:
        return "!commands and %magics work only in the notebook itself: use subprocess.run."
    if "(generator)" in sentence:
        return "Make it a list first."
    if "handle.JobHandle)" in sentence:
        return (
            "Use the return value of its result() instead, or pass the job as the input of this "
            "one."
        )
    if "(a module), which has the global" in sentence:
        return "Import the names that you use, not the whole module: from … import …"
    names = sentence.rpartition("(")[2].lower()
    opened = ("connection", "socket", "file", "io", "client", "session", "cursor", "reader")
    verb = "Open" if any(word in names for word in opened) else "Make"
    advice = f"{verb} it inside the function instead."
    variables = re.findall(r"uses the global '(\w+)'", sentence)
    if variables and (made := sources.expression_of(variables[-1])) is not None:
        name = variables[-1]
        advice += (
            f" To {verb.lower()} it only once in each worker process, put this in its place, and "
            f"write {name}() in the function:\n\n"
            f"    @functools.cache\n    def {name}():\n        return {made}\n"
        )
    return advice


def _failure(value: Any, dumps: Callable[[Any], bytes]) -> Exception | None:
    try:
        dumps(value)
    except Exception as error:  # noqa: BLE001  # a user's __reduce__ can raise anything
        return error
    return None


def _is_too_deep(error: BaseException) -> bool:
    return isinstance(error, RecursionError) or isinstance(error.__cause__, RecursionError)


def _is_linked(value: Any, part: Any) -> bool:
    """Whether both are neighbours in a list or tree of linked objects."""
    return type(part) is type(value) and hasattr(part, "__dict__") and not callable(part)


def _is_data(value: Any) -> bool:
    return isinstance(value, Mapping | list | tuple | set | frozenset)


def _reason(error: Exception) -> str:
    text = str(error).strip().rstrip(".")
    if not text or (isinstance(error, TypeError) and text.startswith("cannot pickle ")):
        return ""  # it only names the type, as our message does
    return f" ({shortened(text, 200)})"


def _referred(value: Any) -> Iterator[_Part]:
    """Yield the objects that ``value`` refers to and that are pickled with it, nearest first."""
    if type(value) is types.FunctionType:  # a proxy can say that it is one, too
        yield from _function_parts(value)
    elif isinstance(value, types.MethodType):
        yield "is a method of an object", value.__self__
        yield "is the function", value.__func__
    elif isinstance(value, functools.partial):
        yield "calls the function", value.func
        for index, argument in enumerate(value.args):
            yield f"has the argument {index}", argument
        for name, argument in value.keywords.items():
            yield f"has the argument {name!r}", argument
    elif isinstance(value, types.ModuleType):
        for name, part in list(vars(value).items()):
            if not name.startswith("__"):
                yield f"has the global {name!r}", part
    elif isinstance(value, type):
        for base in value.__bases__:
            yield "has the base class", base
        yield from (_attribute(name, part) for name, part in list(vars(value).items()))
    elif isinstance(value, Mapping):
        for key, part in list(value.items()):
            yield "has the key", key
            yield f"has under {shown(key, 40)} an entry", part
    elif isinstance(value, list | tuple | set | frozenset):
        for index, part in enumerate(list(value)):
            yield f"has the element {index}", part
    elif isinstance(value, staticmethod | classmethod):
        yield "is the function", value.__func__
    elif isinstance(value, property):
        for part in (value.fget, value.fset, value.fdel):
            if part is not None:
                yield "calls the function", part
    else:
        wrapped = getattr(value, "__wrapped__", None)
        if wrapped is not None:
            yield "wraps the function", wrapped
        if not inspect.isbuiltin(value):
            yield "is of the class", type(value)
        yield from _attributes(value)


def _function_parts(function: types.FunctionType) -> Iterator[_Part]:
    for name, cell in zip(function.__code__.co_freevars, function.__closure__ or (), strict=True):
        try:
            yield f"uses the variable {name!r} of the function around it", cell.cell_contents
        except ValueError:  # a cell that is not filled yet
            continue
    for name in _global_names(function.__code__):
        if name in function.__globals__:
            yield f"uses the global {name!r}", function.__globals__[name]
    defaults = function.__defaults__ or ()
    positional = function.__code__.co_varnames[: function.__code__.co_argcount]
    for name, part in zip(positional[len(positional) - len(defaults) :], defaults, strict=True):
        yield f"has the default {name}=", part
    for name, part in (function.__kwdefaults__ or {}).items():
        yield f"has the default {name}=", part
    for name, part in vars(function).items():
        yield _attribute(name, part)
    for name, part in annotations_of(function).items():
        yield f"has the annotation of {name!r}", part


def _global_names(code: types.CodeType) -> list[str]:
    names = [
        str(step.argval)
        for step in dis.get_instructions(code)
        if step.opname in ("LOAD_GLOBAL", "LOAD_NAME")
    ]
    for constant in code.co_consts:
        if isinstance(constant, types.CodeType):
            names += _global_names(constant)
    return list(dict.fromkeys(names))


def _attribute(name: str, part: Any) -> _Part:
    return f"has the attribute {name!r}", part


def _attributes(value: Any) -> Iterator[_Part]:
    for name, part in list(getattr(value, "__dict__", {}).items()):
        yield _attribute(name, part)
    for kind in type(value).__mro__:
        slots = kind.__dict__.get("__slots__", ())
        for name in (slots,) if isinstance(slots, str) else slots:
            if name not in ("__dict__", "__weakref__") and hasattr(value, name):
                yield _attribute(name, getattr(value, name))


def _type_name(value: Any) -> str:
    kind = type(value)
    if isinstance(value, types.ModuleType):
        return "a module"
    if isinstance(value, types.FunctionType):
        return "a function"
    if isinstance(value, type):
        return "a class"
    if kind.__module__ in ("builtins", "__main__"):
        return kind.__qualname__
    return f"{kind.__module__}.{kind.__qualname__}"


def _with_article(value: Any) -> str:
    name = _type_name(value)
    return name if name.startswith("a ") else f"a {name}"
