"""Pickles a job's functions together with everything that they need of the script."""

from __future__ import annotations

import contextlib
import contextvars
import copyreg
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
import warnings
import weakref
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any

from map_reduce.errors import FunctionError
from map_reduce.pickling import (
    PROTOCOL,
    Pickler,
    arrival,
    markers,
    objects,
    process_settings,
    rebuild,
)
from map_reduce.pickling.changes import DELETED, change_of
from map_reduce.pickling.objects import MAINS, is_own, unwrapped
from map_reduce.pickling.pickler import BY_VALUE, Reference, owner_of
from map_reduce.shipping import bytecode, modules, monkeypatches
from map_reduce.shipping.bytecode import inner_code
from map_reduce.shipping.modules import ModuleSources, names_in
from map_reduce.util import environment
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``

if TYPE_CHECKING:
    from cloudpickle import cloudpickle as machinery

    from map_reduce.pickling import state, unsent
    from map_reduce.shipping import snapshot
else:
    snapshot = Late("map_reduce.shipping.snapshot")
    state = Late("map_reduce.pickling.state")
    unsent = Late("map_reduce.pickling.unsent")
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
        for (module, *path), value in monkeypatches.changed_by_script():
            self._tell(module, path, value)
        settings = process_settings.settings_taken(self.pickled)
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
                    self._snapshot = snapshot.Snapshot(self, left, modules.assigned_by_script())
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
            yield from modules.modules_of_script(names - self._sources.without.keys())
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
            for (module, *path), mine in monkeypatches.replaced(value, code):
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
            change = DELETED if value is bytecode.MISSING else change_of(value, self.pickled)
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


def _is_declared_after(value: Any, other: bytecode.Statement) -> bool:
    """Whether this is another such class, whose statement comes later."""
    if not isinstance(value, type) or not objects.is_declared(value):
        return False
    statement = bytecode.statement_of(value.__name__)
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
            statement = bytecode.statement_of(value.__name__)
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
