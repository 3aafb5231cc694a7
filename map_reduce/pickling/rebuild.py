"""Defines the functions that pickles call to make the user's objects again.

Stored pickles contain the names and arguments of these functions. So the functions must keep
accepting these arguments, and a function that is renamed needs an entry in ``_legacy.py``.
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
import pickle
import signal
import sys
import types
import typing
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce._legacy import serve_former_names
from map_reduce.pickling import aliases, classes, cloudpickle_internals, ownership
from map_reduce.pickling.process_state import PROCESS, Replacement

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
    if PROCESS.is_worker:
        return vars(PROCESS.main)
    return dict(attributes)


def import_namespace(name: str) -> Namespace:
    """Return the namespace of a module; import the module if necessary."""
    return vars(importlib.import_module(name))


def get_global(module: str, name: str) -> Any:
    """Return the present value of a module's global."""
    return import_namespace(module)[name]


class FileCopy(io.StringIO):
    """What a text file holds that the script has open. Text written to the copy would be lost."""

    def __init__(self, text: str, position: int, name: str, mode: str) -> None:
        super().__init__(text)
        self.seek(position)
        self.name = name
        self._mode = mode

    @property
    def mode(self) -> str:
        return self._mode

    def write(self, text: str, /) -> int:
        raise io.UnsupportedOperation(
            f"the script opened {self.name!r}, and functions get a read-only copy. To write to the "
            "file, open it inside the function"
        )

    def truncate(self, size: int | None = None, /) -> int:
        return self.write("")

    def writable(self) -> bool:
        return False


def make_dispatcher(default: Callable[..., Any], others: Mapping[type, Callable[..., Any]]) -> Any:
    """Return a function with ``functools.singledispatch``."""
    return register_implementations(functools.singledispatch(default), others)


def register_implementations(function: Any, others: Mapping[type, Callable[..., Any]]) -> Any:
    """Register more types with a function of ``functools.singledispatch``."""
    for kind, implementation in others.items():
        if function.registry.get(kind) is not implementation:
            function.register(kind, implementation)
    return function


def add_entries(place: Sequence[str], entries: Mapping[Any, Any]) -> Any:
    """Add entries to a dict of an installed module, and return this dict."""
    registry: Any = importlib.import_module(place[0])
    for name in place[1:]:
        registry = getattr(registry, name)
    registry.update(entries)
    return registry


def add_module_aliases(names: Mapping[str, Any]) -> dict[str, Any]:
    """Give modules the further names that they have in the script, and return ``sys.modules``."""
    for name, module in names.items():
        sys.modules.setdefault(name, module)
    return sys.modules


def call_setter(function: Callable[..., Any], get: Callable[[], Any], value: Any) -> Any:
    """Set what ``get_…`` returned in the script with ``set_…``, and return this function."""
    present = get()
    if isinstance(value, Mapping):
        if changed := {k: v for k, v in value.items() if k not in present or present[k] != v}:
            function(**changed)
    elif present != value:
        function(value)
    return function


def register_codecs(searches: Sequence[Any], handlers: Mapping[str, Any]) -> Any:
    """Register functions that search for codecs, and handlers of errors."""
    for search in searches:
        codecs.register(search)
    for name, handler in handlers.items():
        codecs.register_error(name, handler)
    return codecs.register


def register_subclasses(kind: Any, added: Sequence[type]) -> Any:
    """Register classes with an abstract one."""
    for subclass in added:
        kind.register(subclass)
    return kind


def set_signal_handlers(handlers: Mapping[int, Any]) -> Any:
    """Set functions that handle signals."""
    for number, handler in handlers.items():
        signal.signal(number, handler)
    return signal.signal


def find_original(module: str, name: str) -> Any:
    """Return what a module has under this name, or had until the script's own took its place."""
    return PROCESS.replaced.get((module, name)) or get_global(module, name)


def run_statement(code: bytes, name: str, identifier: str, uses: Mapping[str, Any]) -> Any:
    """Run a class statement of the script in ``__main__``, once."""
    main = vars(PROCESS.main)
    if identifier not in PROCESS.executed_classes:
        aliases.add_globals(main, uses)
        exec(marshal.loads(code), main)
        PROCESS.executed_classes[identifier] = main[name]
        cloudpickle_internals.find_or_track(identifier, main[name])
    return PROCESS.executed_classes[identifier]


def find_declared_class(identifier: str, name: str) -> Any:
    """Return a class that this process has made in its own way.

    Raises:
        LookupError: it has not.
    """
    cls = cloudpickle_internals.find_tracked(aliases.resolve(identifier))
    if cls is None:
        raise LookupError(
            f"the class {name} is defined in another script. Define it in a module next to the "
            "script, or return plain values from map instead of its instances"
        )
    return cls


def fill_main(_: Any, uses: Mapping[str, Any]) -> None:
    """Add globals of the script that the class uses later."""
    aliases.add_globals(vars(PROCESS.main), uses)


def load_singleton(name: str, kind: type) -> Any:
    """Return the object of this class that the script has under this name; make it if necessary."""
    main = vars(PROCESS.main if PROCESS.is_worker else sys.modules["__main__"])
    value = main.get(name)
    if type(value) is not kind:
        value = object.__new__(kind)
        if PROCESS.is_worker or name not in main:  # a result must not replace the script's own
            main[name] = value
    return value


def make_seeded_generator(kind: Callable[[], Any]) -> Any:
    """Return a random generator with a seed of its own."""
    generator = kind()
    if hasattr(generator, "manual_seed"):  # those of PyTorch all begin with the same seed
        generator.seed()
    PROCESS.new_generators.append(generator)
    return generator


def make_numpy_generator(kind: Callable[[Any], Any], bits: Callable[[], Any]) -> Any:
    """Return a generator of numpy with a seed of its own."""
    generator = kind(bits())
    PROCESS.new_generators.append(generator)
    return generator


def note_lost_seed(generator: Any) -> Any:
    """Return a new generator, which stands for one that the script has seeded."""
    PROCESS.lost_seeds.append(generator)
    return generator


def make_weak_reference(value: Any) -> weakref.ref[Any]:
    """Return a weak reference; None gives one to an object that no longer exists."""
    if value is None:
        return weakref.ref(set())
    PROCESS.kept_alive.append(value)
    return weakref.ref(value)


def fill_with_attributes(value: Any, fields: tuple[Any, dict[str, Any]]) -> None:
    """Set the state of an object and the attributes that are not part of it."""
    state, attributes = fields
    if state is not None:
        value.__setstate__(state)
    vars(value).update(attributes)


def set_plain_attributes(value: Any, attributes: Mapping[str, Any]) -> None:
    """Set plain attributes of an object that others refer to, as they may do to its lists. Only in
    a worker: results do not change the packages of the script that opens them."""
    if not PROCESS.is_worker:
        return
    for name, attribute in attributes.items():
        current = vars(value).get(name)
        if type(current) is type(attribute) is list:
            current[:] = attribute
        else:
            vars(value)[name] = attribute


def fill_weak(container: Any, items: Sequence[Any]) -> None:
    """Add the items to a weak set or dict."""
    PROCESS.kept_alive.append(items)
    container.update(items)


def make_context_variable(name: str, values: Mapping[str, Any]) -> contextvars.ContextVar[Any]:
    """Return a variable of :mod:`contextvars`, with its default and its value if it has them."""
    has_default = "default" in values
    variable: contextvars.ContextVar[Any] = (
        contextvars.ContextVar(name, default=values["default"])
        if has_default
        else contextvars.ContextVar(name)
    )
    if "value" in values and not (has_default and values["value"] is values["default"]):
        variable.set(values["value"])
    return variable


def make_module(name: str) -> types.ModuleType:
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
    if PROCESS.is_worker and namespace is vars(PROCESS.main):
        existing = namespace.get(qualname)
        if isinstance(existing, types.FunctionType) and not cells and existing.__code__ == code:
            return existing
    namespace.setdefault("__builtins__", builtins)
    return types.FunctionType(code, namespace, code.co_name, None, cells)


def fill_function(function: types.FunctionType, fields: tuple[Any, ...]) -> None:
    """Set a function's state, once. Existing globals stay: other functions use them, and can have
    changed them since."""
    state = FunctionState(*fields)
    namespace = function.__globals__
    if function in PROCESS.filled:
        if PROCESS.adds_bundles:  # another bundle has kept its later globals to itself
            aliases.add_globals(namespace, state.uses)
        return
    aliases.add_globals(namespace, state.uses)
    for name, value in state.slots.items():
        setattr(function, name, value)
    vars(function).update(state.attributes)
    if PROCESS.is_worker:
        PROCESS.filled.add(function)
    if state.is_findable:
        aliases.add_globals(namespace, {function.__name__: function})


def begin_class(cls: type, definition: Any) -> None:
    """Set a part of a class's attributes, before objects of this class are made that the other
    attributes contain."""
    if cls not in PROCESS.filled:
        classes.set_state(cls, definition)


def fill_class(cls: type, fields: tuple[Any, ...]) -> type:
    """Set a class's state, once. Changes that a worker process has made to the class stay."""
    PROCESS.loading_earlier.discard(cls)
    if cls in PROCESS.filled:
        return cls
    state = ClassState(*fields[-3:])  # what begin_class has returned can be before it
    if PROCESS.is_worker:
        PROCESS.filled.add(cls)
        if cls.__module__ == PROCESS.main.__name__:
            aliases.add_globals(vars(PROCESS.main), state.uses)
            if state.is_findable:
                vars(PROCESS.main).setdefault(cls.__name__, cls)
    classes.set_state(cls, state.definition)
    return cls


def find_or_define(
    module_name: str,
    file: str | None,
    qualname: str,
    definition: bytes | None,
    *,
    load: Callable[[bytes], Any] = pickle.loads,
) -> Any:
    """Return a module's object if this process has or finds the same module, with the same file;
    otherwise load the object from its definition.

    Raises:
        ImportError, AttributeError: there is neither the module nor a definition.
    """
    module = PROCESS.same_module(module_name, file and aliases.resolve(file))
    if module is not None or definition is None:
        value: Any = module or importlib.import_module(module_name)
        try:
            for name in qualname.split("."):
                owner, value = value, getattr(value, name)
        except AttributeError:
            if definition is None:
                raise
        else:
            if definition is not None and _lacks_state(module_name, value):
                imported = value
                value = pickle.loads(definition)
                PROCESS.from_items[id(value)] = Replacement(
                    module_name, file, qualname, definition, value, imported
                )
                setattr(owner, name, value)  # so that plain pickle finds it
            return value
    return load(definition)


def _lacks_state(module_name: str, value: Any) -> bool:
    """Whether a worker has imported the object from a module that did not come with the job, and so
    has not the script's changes. Its definition has them, if it can be made from that."""
    if not PROCESS.is_worker or module_name in PROCESS.files or id(value) in PROCESS.from_items:
        return False
    return not (isinstance(value, type) and ownership.managing_packages(value))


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
    cls = msgspec.defstruct(
        name,
        [(field, annotation, msgspec.field(**options)) for field, annotation, options in fields],
        bases=plain_bases,
        module=module,
        namespace=namespace,
        **settings,
    )
    return aliases.track_class(identifier, lambda: cls)  # type: ignore[no-any-return]


def make_new_type(name: str, module: str, supertype: Any) -> Any:
    """Return a :class:`typing.NewType`."""
    make: Callable[..., Any] = typing.NewType
    new_type = make(name, supertype)
    new_type.__module__ = module
    return new_type


def make_type_parameter(
    kind: str,
    name: str,
    module: str,
    constraints: tuple[Any, ...],
    settings: Mapping[str, Any],
    identifier: str,
) -> Any:
    """Return a ``TypeVar``, ``ParamSpec`` or ``TypeVarTuple``; the same one for the same
    identifier."""
    parameter = getattr(typing, kind)(name, *constraints, **settings)
    parameter.__module__ = module
    return cloudpickle_internals.find_or_track(identifier, parameter)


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


def make_generic_alias(name: str, module: str, value: Any, parameters: tuple[Any, ...]) -> Any:
    """Return an alias, as ``type X[T] = …`` does."""
    make: Callable[..., Any] = typing.TypeAliasType  # type: ignore[attr-defined]
    # TypeAliasType takes the module from the calling code.
    namespace = {"__name__": module, "make": make, "given": (name, value, parameters)}
    exec("made = make(*given[:2], type_params=given[2])", namespace)
    return namespace["made"]


serve_former_names(__name__)
