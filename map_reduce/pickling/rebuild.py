"""Defines the functions that recreate the user's objects during unpickling.

Stored pickles contain the names and arguments of these functions. Their signatures must therefore
stay compatible, and a renamed function needs an entry in ``migrations/former_names.py``.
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

from map_reduce._unpickling import serve_former_names
from map_reduce.pickling import aliases, classes, cloudpickle_internals, ownership
from map_reduce.pickling.process_state import PROCESS, Replacement

Namespace = dict[str, Any]


class FunctionState(NamedTuple):
    """A function's state, which is set after creation because it can refer to the function."""

    slots: Mapping[str, Any]
    attributes: Mapping[str, Any]
    uses: Mapping[str, Any]
    """Globals that the function uses."""
    submodules: Sequence[Any]
    """Submodules that must be imported because the code accesses them via their packages."""
    is_findable: bool
    """Whether the function is a global of its module, under its own name."""


class ClassState(NamedTuple):
    """A class's state, which is set after creation because it can refer to the class."""

    definition: Any
    uses: Mapping[str, Any]
    """Globals that the class's annotations refer to."""
    is_findable: bool


def main_namespace(attributes: Mapping[str, Any]) -> Namespace:
    """Return the globals for the script's objects: ``__main__`` in a worker, or else a new dict."""
    if PROCESS.is_worker:
        return vars(PROCESS.main)
    return dict(attributes)


def import_namespace(name: str) -> Namespace:
    """Return a module's namespace, importing the module if necessary."""
    return vars(importlib.import_module(name))


def get_global(module: str, name: str) -> Any:
    """Return the current value of a module's global."""
    return import_namespace(module)[name]


class FileCopy(io.StringIO):
    """A read-only copy of a text file that the script has open. Writing raises an error."""

    def __init__(self, text: str, position: int, name: str, mode: str) -> None:
        super().__init__(text)
        self.seek(position)
        self.name = name
        self._mode = mode

    @property
    def mode(self) -> str:
        return self._mode

    def write(self, text: str, /) -> int:
        # Anything written to the copy would be lost.
        raise io.UnsupportedOperation(
            f"the script opened {self.name!r}, and functions get a read-only copy. To write to the "
            "file, open it inside the function"
        )

    def truncate(self, size: int | None = None, /) -> int:
        return self.write("")

    def writable(self) -> bool:
        return False


def make_dispatcher(default: Callable[..., Any], others: Mapping[type, Callable[..., Any]]) -> Any:
    """Create a ``functools.singledispatch`` function from its implementations."""
    return register_implementations(functools.singledispatch(default), others)


def register_implementations(function: Any, others: Mapping[type, Callable[..., Any]]) -> Any:
    """Register additional implementations with a ``functools.singledispatch`` function."""
    for kind, implementation in others.items():
        if function.registry.get(kind) is not implementation:
            function.register(kind, implementation)
    return function


def add_entries(place: Sequence[str], entries: Mapping[Any, Any]) -> Any:
    """Add entries to a dict in an installed module, and return the dict.

    ``place`` is the module's name, followed by the attribute path to the dict.
    """
    registry: Any = importlib.import_module(place[0])
    for name in place[1:]:
        registry = getattr(registry, name)
    registry.update(entries)
    return registry


def add_module_aliases(names: Mapping[str, Any]) -> dict[str, Any]:
    """Add the script's module aliases to ``sys.modules``, and return ``sys.modules``."""
    for name, module in names.items():
        sys.modules.setdefault(name, module)
    return sys.modules


def call_setter(function: Callable[..., Any], get: Callable[[], Any], value: Any) -> Any:
    """Apply the script's value by calling the setter ``function``, and return the setter.

    The call is skipped if ``get()`` shows that the value is already set.
    """
    present = get()
    if isinstance(value, Mapping):
        if changed := {k: v for k, v in value.items() if k not in present or present[k] != v}:
            function(**changed)
    elif present != value:
        function(value)
    return function


def register_codecs(searches: Sequence[Any], handlers: Mapping[str, Any]) -> Any:
    """Register codec search functions and codec error handlers."""
    for search in searches:
        codecs.register(search)
    for name, handler in handlers.items():
        codecs.register_error(name, handler)
    return codecs.register


def register_subclasses(kind: Any, added: Sequence[type]) -> Any:
    """Register virtual subclasses of an abstract base class, and return the base class."""
    for subclass in added:
        kind.register(subclass)
    return kind


def set_signal_handlers(handlers: Mapping[int, Any]) -> Any:
    """Install signal handlers, given by signal number."""
    for number, handler in handlers.items():
        signal.signal(number, handler)
    return signal.signal


def find_original(module: str, name: str) -> Any:
    """Return a module attribute's original value, from before the script's monkeypatches."""
    return PROCESS.replaced.get((module, name)) or get_global(module, name)


def run_statement(code: bytes, name: str, identifier: str, uses: Mapping[str, Any]) -> Any:
    """Execute one of the script's class statements in ``__main__``, at most once per process."""
    main = vars(PROCESS.main)
    if identifier not in PROCESS.executed_classes:
        aliases.add_globals(main, uses)
        exec(marshal.loads(code), main)
        PROCESS.executed_classes[identifier] = main[name]
        cloudpickle_internals.find_or_track(identifier, main[name])
    return PROCESS.executed_classes[identifier]


def find_declared_class(identifier: str, name: str) -> Any:
    """Return the class that this process already tracks under ``identifier``.

    Raises:
        LookupError: the class has not been defined in this process.
    """
    cls = cloudpickle_internals.find_tracked(aliases.resolve(identifier))
    if cls is None:
        raise LookupError(
            f"the class {name} is defined in another script. Define it in a module next to the "
            "script, or return plain values from map instead of its instances"
        )
    return cls


def fill_main(_: Any, uses: Mapping[str, Any]) -> None:
    """Add the script globals that a class's methods will need to ``__main__``."""
    aliases.add_globals(vars(PROCESS.main), uses)


def load_singleton(name: str, kind: type) -> Any:
    """Return the instance of ``kind`` that ``__main__`` binds to ``name``, creating it if
    needed."""
    main = vars(PROCESS.main if PROCESS.is_worker else sys.modules["__main__"])
    value = main.get(name)
    if type(value) is not kind:
        value = object.__new__(kind)
        # Unpickling a result must not overwrite a global of the script.
        if PROCESS.is_worker or name not in main:
            main[name] = value
    return value


def make_seeded_generator(kind: Callable[[], Any]) -> Any:
    """Create a random generator with a fresh seed."""
    generator = kind()
    # All new PyTorch generators start with the same seed.
    if hasattr(generator, "manual_seed"):
        generator.seed()
    PROCESS.new_generators.append(generator)
    return generator


def make_numpy_generator(kind: Callable[[Any], Any], bits: Callable[[], Any]) -> Any:
    """Create a NumPy random generator with a fresh seed."""
    generator = kind(bits())
    PROCESS.new_generators.append(generator)
    return generator


def note_lost_seed(generator: Any) -> Any:
    """Record that a new random generator replaces an explicitly seeded one, and return it."""
    PROCESS.lost_seeds.append(generator)
    return generator


def make_weak_reference(value: Any) -> weakref.ref[Any]:
    """Return a weak reference to ``value``, or a dead reference if ``value`` is None."""
    if value is None:
        return weakref.ref(set())
    PROCESS.kept_alive.append(value)
    return weakref.ref(value)


def fill_with_attributes(value: Any, fields: tuple[Any, dict[str, Any]]) -> None:
    """Call an object's ``__setstate__``, and then set the attributes that its state omits."""
    state, attributes = fields
    if state is not None:
        value.__setstate__(state)
    vars(value).update(attributes)


def set_plain_attributes(value: Any, attributes: Mapping[str, Any]) -> None:
    """Set the attributes of a shared object.

    Lists are updated in place, because other objects can refer to them. This happens only in
    workers, so that loading results does not modify the script's packages.
    """
    if not PROCESS.is_worker:
        return
    for name, attribute in attributes.items():
        current = vars(value).get(name)
        if type(current) is type(attribute) is list:
            current[:] = attribute
        else:
            vars(value)[name] = attribute


def fill_weak(container: Any, items: Sequence[Any]) -> None:
    """Add items to a weak set or weak dict, and keep them alive."""
    PROCESS.kept_alive.append(items)
    container.update(items)


def make_context_variable(name: str, values: Mapping[str, Any]) -> contextvars.ContextVar[Any]:
    """Create a ``ContextVar`` with the optional "default" and "value" entries of ``values``."""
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
    """Create a function without its state.

    In a worker, an identical function that already exists in ``__main__`` is reused.
    """
    if PROCESS.is_worker and namespace is vars(PROCESS.main):
        existing = namespace.get(qualname)
        if isinstance(existing, types.FunctionType) and not cells and existing.__code__ == code:
            return existing
    namespace.setdefault("__builtins__", builtins)
    return types.FunctionType(code, namespace, code.co_name, None, cells)


def fill_function(function: types.FunctionType, fields: tuple[Any, ...]) -> None:
    """Set a function's state, unless that has already been done.

    Existing globals are not overwritten, because other functions use them and might have modified
    them.
    """
    state = FunctionState(*fields)
    namespace = function.__globals__
    if function in PROCESS.filled:
        # In a Pool, an earlier bundle might not have added all of the function's globals to this
        # namespace.
        if PROCESS.adds_bundles:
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
    """Set the first group of a class's attributes.

    The remaining attributes can contain instances of the class, which need this group in order to
    be unpickled.
    """
    if cls not in PROCESS.filled:
        classes.set_state(cls, definition)


def fill_class(cls: type, fields: tuple[Any, ...]) -> type:
    """Set a class's state only once, so that a worker's later changes to the class are kept."""
    PROCESS.loading_earlier.discard(cls)
    if cls in PROCESS.filled:
        return cls
    # The fields can be preceded by the return value of begin_class.
    state = ClassState(*fields[-3:])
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
    """Return an object from its module, or else load it from its pickled definition.

    The module is used only if this process can import it from the same file.

    Raises:
        ImportError, AttributeError: the object is not importable, and there is no definition.
    """
    module = PROCESS.find_matching_module(module_name, file and aliases.resolve(file))
    if module is not None or definition is None:
        value: Any = module or importlib.import_module(module_name)
        try:
            for name in qualname.split("."):
                owner, value = value, getattr(value, name)
        except AttributeError:
            if definition is None:
                raise
        else:
            if definition is not None and _is_missing_state(module_name, value):
                imported = value
                value = pickle.loads(definition)
                PROCESS.from_items[id(value)] = Replacement(
                    module_name, file, qualname, definition, value, imported
                )
                # Bind the replacement in the module, so that standard pickle can find it by name.
                setattr(owner, name, value)
            return value
    return load(definition)


def _is_missing_state(module_name: str, value: Any) -> bool:
    """Return whether an imported object should be replaced by its pickled definition.

    If a worker imports a module that was not sent with the job, its objects are missing the
    script's changes. The definition includes them, but not every class can be recreated from it.
    """
    if not PROCESS.is_worker or module_name in PROCESS.files or id(value) in PROCESS.from_items:
        return False
    return not (isinstance(value, type) and ownership.find_customizing_packages(value))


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
    """Create a :class:`msgspec.Struct` subclass, whose fields must be known at creation time.

    Args:
        fields: the name, annotation and :func:`msgspec.field` arguments of each field.
        after_init: a list that will contain ``__post_init__``, or None if there is no such method.
    """
    import msgspec

    plain_bases = types.resolve_bases(bases)
    namespace: Namespace = {}
    if plain_bases != bases:
        # typing.Generic derives the type parameters from __orig_bases__.
        namespace["__orig_bases__"] = bases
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
    """Create a :class:`typing.NewType` that belongs to ``module``."""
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
    """Return the ``TypeVar``, ``ParamSpec`` or ``TypeVarTuple`` for an identifier, or create it."""
    parameter = getattr(typing, kind)(name, *constraints, **settings)
    parameter.__module__ = module
    return cloudpickle_internals.find_or_track(identifier, parameter)


def make_alias(name: str, module: str, box: list[Any]) -> Any:
    """Create a type alias, like ``type X = …``.

    The value is added to ``box`` later, because it can refer to the alias itself.
    """
    namespace = {"__name__": module, "value": box.pop}
    exec(f"type {name} = value()", namespace)
    return namespace[name]


def fill_alias(alias: Any, state: tuple[list[Any], Any]) -> None:
    """Set a type alias's value, and evaluate it once so that the alias caches it."""
    box, value = state
    box.append(value)
    assert alias.__value__ is value


def make_generic_alias(name: str, module: str, value: Any, parameters: tuple[Any, ...]) -> Any:
    """Create a generic type alias, like ``type X[T] = …``."""
    make: Callable[..., Any] = typing.TypeAliasType  # type: ignore[attr-defined]
    # TypeAliasType takes its __module__ from the caller's globals.
    namespace = {"__name__": module, "make": make, "given": (name, value, parameters)}
    exec("made = make(*given[:2], type_params=given[2])", namespace)
    return namespace["made"]


serve_former_names(__name__)
