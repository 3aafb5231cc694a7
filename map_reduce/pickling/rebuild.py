"""Make objects from the pickles of ``pickler.py``, in a process that :data:`HERE` describes.

Pickles in data folders contain the names and arguments of these functions, so the functions must
keep accepting them.
"""

from __future__ import annotations

import builtins
import codecs
import contextvars
import functools
import importlib
import importlib.machinery
import io
import marshal
import os
import pickle
import signal
import sys
import types
import typing
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce.pickling import objects
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    from cloudpickle import cloudpickle as machinery
else:
    machinery = Late("cloudpickle.cloudpickle")


class Problem(NamedTuple):
    """A statement in a user's module that failed here, but not in the script."""

    file: str
    line: int
    text: str


class Here:
    """The state of an ordinary process, such as a client's, until it becomes a worker."""

    def __init__(self) -> None:
        self.is_worker = False
        self.main = types.ModuleType("__main__")
        """The module in which a worker has the objects that the script defines."""
        self.filled: weakref.WeakSet[Any] = weakref.WeakSet()
        """Functions and classes that were sent by value and are complete."""
        self.kept: list[Any] = []
        """Objects that the script keeps alive, to which its functions have weak references."""
        self.files: Mapping[str, str | None] = {}
        """Files of the modules that came with the job, by module name."""
        self.problems: list[Problem] = []
        self.replaced: dict[tuple[str, str], Any] = {}
        """What installed modules had in place of the script's own functions and classes."""
        self.stated: dict[str, Any] = {}
        """Classes that were made by running their statement, by identifier."""
        self.from_items: dict[int, Any] = {}
        """Classes and functions that came with items and replace those of a module, by ``id``."""
        self.restorer: Any = None
        """Has the objects of the user's modules for the functions that are being unpickled."""
        self.is_private = False
        """Whether this process has the script's environment variables."""
        self.variables: Mapping[str, str | None] = {}
        """Otherwise those that came with the job."""

    def be_a_worker(self) -> None:
        """Note that this process only runs user code from now on."""
        self.is_worker = True

    def begin(
        self, main: types.ModuleType, files: Mapping[str, str | None], *, is_private: bool
    ) -> None:
        """Replace the state of the previous job with that of a new one."""
        self.is_private = is_private
        self.main = main
        self.files = files
        self.filled = weakref.WeakSet()
        self.kept = []
        self.problems = []

    def same_module(self, name: str, file: str | None) -> types.ModuleType | None:
        """Return the module of this name if it comes from this file; import it if it is found
        here."""
        module = sys.modules.get(name)
        if module is None:
            if file is None or self._file_of(name) != file:
                return None
            module = importlib.import_module(name)
        return module if getattr(module, "__file__", None) == file else None

    def explain(self, error: BaseException | None) -> str:
        """Explain an error by what this process lacks, if that can be the reason; else return
        ""."""
        if isinstance(error, KeyError) and not self.is_private and _is_of_environment(error):
            return (
                f"the workers of this node have no environment variable {error.args[0]}. They get "
                "the node's environment, without variables whose names look secret: set the "
                "variable for the node, and add its name to MR_WORKER_VARIABLES if it looks "
                "secret; or read it in the script, and use its value in the function"
            )
        if isinstance(error, FileNotFoundError) and not self.is_private:
            name = error.filename
            if isinstance(name, str) and not os.path.isabs(name):
                return (
                    f"{name} is looked for in the folder of this node, not in that of the script. "
                    "Read it in the script, and use its contents in the function; or give the full "
                    "path of a file that all nodes have"
                )
        if self.problems and isinstance(error, NameError | AttributeError | ImportError):
            told = "; ".join(f"{p.text} ({p.file}, line {p.line})" for p in self.problems[:3])
            return (
                f"some modules of the script could not be imported completely on this node: {told}"
            )
        return ""

    def _file_of(self, name: str) -> str | None:
        """Return the file from which a module would be imported, without running it."""
        if name in self.files:
            return self.files[name]
        path: Sequence[str] | None = None
        so_far, spec = "", None
        for part in name.split("."):
            so_far = f"{so_far}.{part}" if so_far else part
            spec = importlib.machinery.PathFinder.find_spec(so_far, path)
            if spec is None:
                return None
            path = spec.submodule_search_locations
        return None if spec is None else spec.origin


def _is_of_environment(error: KeyError) -> bool:
    """Whether ``os.environ`` has raised the error."""
    traceback = error.__traceback__
    while traceback is not None and traceback.tb_next is not None:
        traceback = traceback.tb_next
    return traceback is not None and traceback.tb_frame.f_globals is vars(os)


HERE = Here()

# ------------------------------------------------------------------ making objects


Namespace = dict[str, Any]


class FunctionState(NamedTuple):
    """The state that a function gets after it was made, because it can refer to itself."""

    slots: Mapping[str, Any]
    attributes: Mapping[str, Any]
    uses: Mapping[str, Any]
    """Globals that the function uses."""
    submodules: Sequence[Any]
    """Submodules to import, because the code reaches them as attributes of their packages."""
    is_findable: bool
    """Whether the function's module has it under its name."""


class ClassState(NamedTuple):
    """The state of a class, like :class:`FunctionState`."""

    definition: Any
    uses: Mapping[str, Any]
    """Globals that its annotations name."""
    is_findable: bool


def main_namespace(attributes: Mapping[str, Any]) -> Namespace:
    """Return the namespace for objects that the script defines: the ``__main__`` module in a worker
    process, and a new one elsewhere."""
    if HERE.is_worker:
        return vars(HERE.main)
    return dict(attributes)


def namespace_of(name: str) -> Namespace:
    """Return the namespace of a module; import the module if necessary."""
    return vars(importlib.import_module(name))


def global_of(module: str, name: str) -> Any:
    """Return the present value of a module's global."""
    return namespace_of(module)[name]


class FileCopy(io.StringIO):
    """What a text file holds that the script has open. Text written to the copy would be lost."""

    def __init__(self, text: str, position: int, name: str, mode: str) -> None:
        super().__init__(text)
        self.seek(position)
        self.name, self._mode = name, mode

    @property
    def mode(self) -> str:
        return self._mode

    def write(self, text: str, /) -> int:
        raise io.UnsupportedOperation(
            f"the script has opened {self.name!r}, and functions get a copy that can only be read. "
            "To write to the file, open it inside the function"
        )

    def truncate(self, size: int | None = None, /) -> int:
        return self.write("")

    def writable(self) -> bool:
        return False


def dispatching(default: Callable[..., Any], others: Mapping[type, Callable[..., Any]]) -> Any:
    """Return a function with ``functools.singledispatch``."""
    return with_others(functools.singledispatch(default), others)


def with_others(function: Any, others: Mapping[type, Callable[..., Any]]) -> Any:
    """Register more types with a function of ``functools.singledispatch``."""
    for kind, implementation in others.items():
        if function.registry.get(kind) is not implementation:
            function.register(kind, implementation)
    return function


def with_entries(place: Sequence[str], entries: Mapping[Any, Any]) -> Any:
    """Add entries to a dict of an installed module, and return this dict."""
    found: Any = importlib.import_module(place[0])
    for name in place[1:]:
        found = getattr(found, name)
    found.update(entries)
    return found


def with_modules(names: Mapping[str, Any]) -> dict[str, Any]:
    """Give modules the further names that they have in the script, and return ``sys.modules``."""
    for name, module in names.items():
        sys.modules.setdefault(name, module)
    return sys.modules


def set_again(function: Callable[..., Any], get: Callable[[], Any], value: Any) -> Any:
    """Set what ``get_…`` returned in the script with ``set_…``, and return this function."""
    present = get()
    if isinstance(value, Mapping):
        if changed := {k: v for k, v in value.items() if k not in present or present[k] != v}:
            function(**changed)
    elif present != value:
        function(value)
    return function


def with_codecs(searches: Sequence[Any], handlers: Mapping[str, Any]) -> Any:
    """Register functions that search for codecs, and handlers of errors."""
    for search in searches:
        codecs.register(search)
    for name, handler in handlers.items():
        codecs.register_error(name, handler)
    return codecs.register


def with_subclasses(kind: Any, added: Sequence[type]) -> Any:
    """Register classes with an abstract one."""
    for one in added:
        kind.register(one)
    return kind


def with_handlers(handlers: Mapping[int, Any]) -> Any:
    """Set functions that handle signals."""
    for number, handler in handlers.items():
        signal.signal(number, handler)
    return signal.signal


def original(module: str, name: str) -> Any:
    """Return what a module has under this name, or had until the script's own took its place."""
    return HERE.replaced.get((module, name)) or global_of(module, name)


def run_statement(code: bytes, name: str, identifier: str, uses: Mapping[str, Any]) -> Any:
    """Run a class statement of the script in ``__main__``, once."""
    main = vars(HERE.main)
    if identifier not in HERE.stated:
        _add(main, uses)
        exec(marshal.loads(code), main)
        HERE.stated[identifier] = main[name]
        machinery._lookup_class_or_track(identifier, main[name])
    return HERE.stated[identifier]


def declared(identifier: str, name: str) -> Any:
    """Return a class that this process has made in its own way.

    Raises:
        LookupError: it has not.
    """
    found = machinery._DYNAMIC_CLASS_TRACKER_BY_ID.get(identifier)
    if found is None:
        raise LookupError(
            f"the class {name} is defined in another script. Define it in a module beside the "
            "script, or let map return plain values instead of its objects"
        )
    return found


def fill_main(_: Any, uses: Mapping[str, Any]) -> None:
    """Add globals of the script that the class uses later."""
    _add(vars(HERE.main), uses)


def single(name: str, kind: type) -> Any:
    """Return the object of this class that the script has under this name; make it if necessary."""
    main = vars(HERE.main if HERE.is_worker else sys.modules["__main__"])
    found = main.get(name)
    if type(found) is not kind:
        found = main[name] = object.__new__(kind)
    return found


def seeded(kind: Callable[[], Any]) -> Any:
    """Return a random generator with a seed of its own."""
    made = kind()
    made.seed()
    return made


def generator(kind: Callable[[Any], Any], bits: Callable[[], Any]) -> Any:
    """Return a generator of numpy with a seed of its own."""
    return kind(bits())


def weak_reference(value: Any) -> weakref.ref[Any]:
    """Return a weak reference; None gives one to an object that no longer exists."""
    if value is None:
        return weakref.ref(set())
    HERE.kept.append(value)
    return weakref.ref(value)


def fill_with_attributes(value: Any, given: tuple[Any, dict[str, Any]]) -> None:
    """Set the state of an object and the attributes that are not part of it."""
    state, attributes = given
    if state is not None:
        value.__setstate__(state)
    vars(value).update(attributes)


def adjust(value: Any, attributes: Mapping[str, Any]) -> None:
    """Set plain attributes of an object that others refer to, as they may do to its lists. Only in
    a worker: results do not change the packages of the script that opens them."""
    if not HERE.is_worker:
        return
    for name, attribute in attributes.items():
        there = vars(value).get(name)
        if type(there) is type(attribute) is list:
            there[:] = attribute
        else:
            vars(value)[name] = attribute


def fill_weak(held: Any, items: Sequence[Any]) -> None:
    """Add the items to a weak set or dict."""
    HERE.kept.append(items)
    held.update(items)


def context_variable(name: str, given: Mapping[str, Any]) -> contextvars.ContextVar[Any]:
    """Return a variable of :mod:`contextvars`, with its default and its value if it has them."""
    has_default = "default" in given
    variable: contextvars.ContextVar[Any] = (
        contextvars.ContextVar(name, default=given["default"])
        if has_default
        else contextvars.ContextVar(name)
    )
    if "value" in given and not (has_default and given["value"] is given["default"]):
        variable.set(given["value"])
    return variable


def made_module(name: str) -> types.ModuleType:
    """Return a new, empty module."""
    return types.ModuleType(name)


def make_cell() -> types.CellType:
    return types.CellType()


def fill_cell(cell: types.CellType, contents: tuple[Any]) -> None:
    (cell.cell_contents,) = contents


def make_function(
    code: types.CodeType,
    namespace: Namespace,
    qualname: str,
    cells: tuple[types.CellType, ...] | None,
) -> types.FunctionType:
    """Return a function without its state; in a worker process, the one that ``__main__`` already
    has."""
    if HERE.is_worker and namespace is vars(HERE.main):
        known = namespace.get(qualname)
        if isinstance(known, types.FunctionType) and not cells and known.__code__ == code:
            return known
    namespace.setdefault("__builtins__", builtins)
    return types.FunctionType(code, namespace, code.co_name, None, cells)


def fill_function(function: types.FunctionType, given: tuple[Any, ...]) -> None:
    """Set a function's state, once. Existing globals stay: other functions use them, and can have
    changed them since."""
    if function in HERE.filled:
        return
    state = FunctionState(*given)
    namespace = function.__globals__
    _add(namespace, state.uses)
    for name, value in state.slots.items():
        setattr(function, name, value)
    vars(function).update(state.attributes)
    if HERE.is_worker:
        HERE.filled.add(function)
    if state.is_findable:
        namespace.setdefault(function.__name__, function)


def begin_class(made: type, definition: Any) -> None:
    """Set a part of a class's attributes, before objects of this class are made that the other
    attributes contain."""
    if made not in HERE.filled:
        objects.set_state(made, definition)


def fill_class(made: type, given: tuple[Any, ...]) -> type:
    """Set a class's state, once. Changes that a worker process has made to the class stay."""
    if made in HERE.filled:
        return made
    state = ClassState(*given[-3:])  # what begin_class has returned can be before it
    if HERE.is_worker:
        HERE.filled.add(made)
        if made.__module__ == HERE.main.__name__:
            _add(vars(HERE.main), state.uses)
            if state.is_findable:
                vars(HERE.main).setdefault(made.__name__, made)
    objects.set_state(made, state.definition)
    return made


def _add(namespace: Namespace, uses: Mapping[str, Any]) -> None:
    for name, value in uses.items():
        namespace.setdefault(name, value)


def known(module_name: str, file: str | None, qualname: str, definition: bytes | None) -> Any:
    """Return a module's object if this process has or finds the same module, with the same file;
    otherwise load the object from its definition.

    Raises:
        ImportError, AttributeError: there is neither the module nor a definition.
    """
    module = HERE.same_module(module_name, file)
    if module is not None or definition is None:
        found: Any = module or importlib.import_module(module_name)
        try:
            for name in qualname.split("."):
                owner, found = found, getattr(found, name)
        except AttributeError:
            if definition is None:
                raise
        else:
            if definition is not None and _lacks_state(module_name, found):
                found = pickle.loads(definition)
                HERE.from_items[id(found)] = found
                setattr(owner, name, found)  # so that plain pickle finds it
            return found
    return pickle.loads(definition)


def _lacks_state(module_name: str, value: Any) -> bool:
    """Whether a worker has imported the object from a module that did not come with the job, and so
    has not the script's changes. Its definition has them, if it can be made from that."""
    if not HERE.is_worker or module_name in HERE.files or id(value) in HERE.from_items:
        return False
    return not (isinstance(value, type) and objects.makers_of(value))


def make_struct(
    name: str,
    module: str,
    bases: tuple[type, ...],
    fields: Sequence[tuple[str, Any, Mapping[str, Any]]],
    settings: Mapping[str, Any],
    after_init: list[Any] | None,
    identifier: str,
    _: None,
) -> type:
    """Return a subclass of :class:`msgspec.Struct`, whose fields must exist from the start.

    Args:
        fields: names, annotations, and the arguments for :func:`msgspec.field`.
        after_init: a list that later gets ``__post_init__``; None if there is none.
    """
    import msgspec

    plain_bases = types.resolve_bases(bases)
    namespace: Namespace = {}
    if plain_bases != bases:
        namespace["__orig_bases__"] = bases  # Generic makes its parameters from these
    if after_init is not None:

        def __post_init__(self: Any) -> None:
            after_init[0](self)

        namespace["__post_init__"] = __post_init__
    made = msgspec.defstruct(
        name,
        [(field, annotation, msgspec.field(**told)) for field, annotation, told in fields],
        bases=plain_bases,
        module=module,
        namespace=namespace,
        **settings,
    )
    return machinery._lookup_class_or_track(identifier, made)  # type: ignore[no-any-return]


def new_type(name: str, module: str, supertype: Any) -> Any:
    """Return a :class:`typing.NewType`."""
    make: Callable[..., Any] = typing.NewType
    made = make(name, supertype)
    made.__module__ = module
    return made


def parameter(
    kind: str,
    name: str,
    module: str,
    constraints: tuple[Any, ...],
    settings: Mapping[str, Any],
    identifier: str,
) -> Any:
    """Return a ``TypeVar``, ``ParamSpec`` or ``TypeVarTuple``; the same one for the same
    identifier."""
    made = getattr(typing, kind)(name, *constraints, **settings)
    made.__module__ = module
    return machinery._lookup_class_or_track(identifier, made)


def make_alias(name: str, module: str, box: list[Any]) -> Any:
    """Return an alias, as ``type X = …`` does. Its value is put into the box later, because it can
    contain the alias itself."""
    namespace = {"__name__": module, "value": box.pop}
    exec(f"type {name} = value()", namespace)
    return namespace[name]


def fill_alias(alias: Any, state: tuple[list[Any], Any]) -> None:
    """Set the alias's value, and read it once so that the alias keeps it."""
    box, value = state
    box.append(value)
    assert alias.__value__ is value


def alias_with_parameters(name: str, module: str, value: Any, parameters: tuple[Any, ...]) -> Any:
    """Return an alias, as ``type X[T] = …`` does."""
    make: Callable[..., Any] = typing.TypeAliasType  # type: ignore[attr-defined]
    # TypeAliasType takes the module from the calling code.
    namespace = {"__name__": module, "make": make, "given": (name, value, parameters)}
    exec("made = make(*given[:2], type_params=given[2])", namespace)
    return namespace["made"]
