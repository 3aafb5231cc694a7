"""The picklers: their common rules, and how they treat the user's own modules.

cloudpickle pickles classes. This module adds what cloudpickle lacks, or does differently from one
version to the next: functions stay in the namespace of their module, share their variables, and
keep file names and annotations.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import importlib
import io
import marshal
import operator
import pickle
import struct
import sys
import types
import typing
import weakref
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import msgspec

from map_reduce.pickling import PROTOCOL, markers, objects, rebuild
from map_reduce.pickling.introspection import globals_of, is_sent_by_value, place_of, submodules_of
from map_reduce.pickling.objects import MAINS, is_own, is_put_together, reduced
from map_reduce.pickling.results import Broadcast
from map_reduce.util.lazy import Late

if typing.TYPE_CHECKING:
    from cloudpickle import cloudpickle as machinery
else:
    machinery = Late("cloudpickle.cloudpickle")

_NOT_SENT = ("__builtins__", "__spec__", "__loader__", "__cached__")
_OF_MODULE = ("__package__", "__name__", "__path__", "__file__")
_PLAIN = frozenset((int, float, str, bytes, bool, tuple, type(None)))
OF_CLOUDPICKLE = frozenset(
    ("builtins", "_io", "_weakrefset", "abc", "dataclasses", "logging", "typing")
)
"""The modules of the types for which cloudpickle has its own functions."""
_IS_LAZY = sys.version_info >= (3, 14)
"""Annotations are evaluated on access."""


def dump_bytes(value: Any, kind: type[Pickler]) -> bytes:
    """Return ``value`` as bytes of this pickler. Raises any exception that the pickler raises."""
    with io.BytesIO() as file:
        kind(file, protocol=PROTOCOL).dump(value)
        return file.getvalue()


class Pickler(pickle.Pickler):
    """Pickles by value what the script defines, and by name what its modules define."""

    def __init__(self, file: Any, protocol: int = PROTOCOL) -> None:
        super().__init__(file, protocol)
        self.globals_ref: dict[int, Any] = {}
        """What stands for the globals of functions, by their id."""

    def dump(self, value: Any) -> None:
        try:
            super().dump(value)
        except RecursionError as error:
            raise pickle.PicklingError("the objects are nested too deeply") from error

    def reducer_override(self, value: Any) -> Any:
        """Return how to make ``value`` again, as in :mod:`pickle`, or NotImplemented."""
        kind: Any = type(value)
        reduced = self._reduce(value)
        if reduced is NotImplemented and (way := _way_of_cloudpickle(kind)) is not None:
            return way(value)
        return reduced

    def _reduce(self, value: Any) -> Any:
        kind: Any = type(value)
        if (reduce := _REDUCERS.get(kind)) is not None:
            return reduce(self, value)
        if issubclass(kind, type):
            return self._reduce_class(value)
        if issubclass(kind, types.ModuleType):
            return self._reduce_module(value)
        if id(value) in markers.TOKENS and (marker := markers.reduced(value)) is not NotImplemented:
            return marker
        if kind.__name__ == "JSONDecoder" and kind.__module__ == "json.decoder":
            return _reduce_json_decoder(self, value)  # by name: small jobs do not load json
        if kind.__dictoffset__ and "__wrapped__" in object.__getattribute__(value, "__dict__"):
            return self._reduce_decorated(value)
        way = _way_of(kind)
        return NotImplemented if way is None else way(value)

    # -------------------------------------------------------------- methods for subclasses

    def of_own(self, value: Any, module: types.ModuleType, name: str) -> Any:
        """Return how to make an object again, such as a function or class, that the user's own
        module ``module`` has under this name. The module is not ``__main__``."""
        return name

    def own_module(self, module: types.ModuleType) -> Any:
        """Return how to make one of the user's own modules again."""
        return NotImplemented

    def namespace(self, known: Mapping[str, Any], owner: types.ModuleType | None) -> Any:
        """Return the object that is pickled for the globals of a function that is sent by value.

        Args:
            owner: the module that has these globals.
        """
        if owner is not None and owner.__name__ in MAINS:
            return Reference(rebuild.main_namespace, (self._about(known),))
        return self._about(known)

    # -------------------------------------------------------------- functions and classes

    def _place(self, value: Any) -> Any:
        """Return the module that has the object under its name, and that name; None if there is
        none."""
        if id(value) in rebuild.HERE.from_items:
            return None  # another worker would import it without the script's changes
        name = getattr(value, "__qualname__", None) or getattr(value, "__name__", None)
        return place_of(value, name)

    def _reduce_function(self, function: types.FunctionType) -> Any:
        place = self._place(function)
        if place is not None and not is_sent_by_value(place[0]):
            if is_own(place[0]):
                reduced = self.of_own(function, *place)
                if reduced is not BY_VALUE:
                    return reduced
            elif not is_own(owner_of(function.__globals__)):
                return NotImplemented
        return replaced_original(function) or self.function_by_value(function)

    def _reduce_class(self, value: type) -> Any:
        place = self._place(value)
        if place is None:
            return replaced_original(value) or self.class_by_value(value)
        if is_own(place[0]) and not is_sent_by_value(place[0]):
            reduced = self.of_own(value, *place)
            return self.class_by_value(value) if reduced is BY_VALUE else reduced
        if place[0] is types or is_sent_by_value(place[0]):
            return machinery._class_reduce(value)
        return NotImplemented

    def function_by_value(self, function: types.FunctionType) -> Any:
        """Return the function's code and the globals that it uses."""
        if (dispatched := dispatched_by(function)) is not None:
            return rebuild.dispatching, dispatched
        known = function.__globals__
        owner = owner_of(known)
        namespace = self.globals_ref.get(id(known))
        if namespace is None:
            namespace = self.globals_ref[id(known)] = self.namespace(known, owner)
        annotations = annotations_of(function)
        uses = self.uses(function, owner, annotations)
        slots = {
            "__name__": function.__name__,
            "__qualname__": function.__qualname__,
            "__module__": function.__module__,
            "__doc__": function.__doc__,
            "__defaults__": function.__defaults__,
            "__kwdefaults__": function.__kwdefaults__,
        }
        if annotations:
            slots["__annotations__"] = annotations
        cells = function.__closure__
        state = rebuild.FunctionState(
            slots,
            dict(vars(function)),
            uses,
            self._submodules(function, uses),
            known.get(function.__name__) is function,
        )
        made = function.__code__, namespace, function.__qualname__, cells
        return rebuild.make_function, made, tuple(state), None, None, rebuild.fill_function

    def uses(
        self,
        function: types.FunctionType,
        owner: types.ModuleType | None,
        annotations: Mapping[str, Any],
    ) -> dict[str, Any]:
        """Return the globals that have to be sent with a function."""
        known = function.__globals__
        names = globals_of(function.__code__)
        found = {name: known[name] for name in names if name in known}
        return _named_in(annotations, known) | found

    def class_by_value(self, value: type) -> Any:
        """Return the class's definition and the globals that its annotations name."""
        if value in machinery._BUILTIN_TYPE_NAMES or value.__module__ == "builtins":
            return machinery._class_reduce(value)
        if (made := objects.made_of(value) or _held_elsewhere(value)) is not None:
            return made
        if objects.is_declared(value):
            identifier = machinery._get_or_create_tracker_id(value)
            return rebuild.declared, (identifier, value.__name__)
        make, arguments, attributes, extra = objects.reduced_class(value)
        module = sys.modules.get(value.__module__)
        known = {} if module is None else vars(module)
        annotations = annotations_of(value)
        if _IS_LAZY:
            for name in ("__annotate_func__", "__annotate__", "__annotations_cache__"):
                attributes.pop(name, None)
            if annotations:
                attributes["__annotations__"] = annotations
        attributes.pop("__msgspec_cache__", None)  # made again when it is needed
        attributes["__qualname__"] = value.__qualname__
        if issubclass(value, msgspec.Struct):
            make, arguments = rebuild.make_struct, _struct(value, attributes, annotations)
        uses = _named_in(annotations, known) if value.__module__ in MAINS else {}
        is_findable = known.get(value.__name__) is value
        is_plain = extra.get("installed") in objects.PLAIN  # others can need an order
        first, rest = _in_order(attributes) if is_plain else ({}, attributes)
        begun = Reference(rebuild.begin_class, (value, (first, extra))) if first else None
        state = begun, (rest, extra), uses, is_findable
        return make, arguments, state, None, None, rebuild.fill_class

    def _about(self, namespace: Mapping[str, Any]) -> dict[str, Any]:
        return {name: namespace[name] for name in _OF_MODULE if name in namespace}

    def _submodules(self, function: types.FunctionType, uses: Mapping[str, Any]) -> list[Any]:
        values = [*uses.values()]
        for cell in function.__closure__ or ():
            try:
                values.append(cell.cell_contents)
            except ValueError:  # the cell is not filled yet
                continue
        return submodules_of(function.__code__, values)

    # ----------------------------------------------------------- other types

    def _reduce_code(self, code: types.CodeType) -> Any:
        try:
            return marshal.loads, (marshal.dumps(code),)
        except ValueError:  # it contains an object that no compiler puts there
            return machinery._code_reduce(code)

    def _reduce_cell(self, cell: types.CellType) -> Any:
        try:
            contents = (cell.cell_contents,)
        except ValueError:  # the cell is not filled yet
            return rebuild.make_cell, ()
        return rebuild.make_cell, (), contents, None, None, rebuild.fill_cell

    def _reduce_module(self, module: types.ModuleType) -> Any:
        if not is_own(module):
            name = module.__name__
            if type(module) is not types.ModuleType and sys.modules.get(name) is module:
                return importlib.import_module, (name,)  # pickle knows plain modules only
            return NotImplemented
        if sys.modules.get(module.__name__) is module and module.__name__ not in MAINS:
            reduced = self.own_module(module)
            if reduced is not BY_VALUE:
                return reduced
        contents = {k: v for k, v in vars(module).items() if k not in _NOT_SENT}
        return rebuild.made_module, (module.__name__,), contents

    def _reduce_cached(self, value: Any) -> Any:
        """Reduce a function with ``functools.lru_cache``, without its cache."""
        place = self._place(value)
        if place is not None:
            reduced = self.of_own(value, *place) if is_own(place[0]) else NotImplemented
            if reduced is not BY_VALUE:
                return reduced
        settings = value.cache_parameters()
        function = value.__wrapped__
        arguments = (function, settings["maxsize"], settings["typed"], functools._CacheInfo)
        return functools._lru_cache_wrapper, arguments, dict(vars(value))

    def _reduce_decorated(self, value: Any) -> Any:
        """Reduce what a decorator has made of a function. It may pickle as the function's name."""
        kind: Any = type(value)
        if type(value.__reduce_ex__(PROTOCOL)) is not str:
            return NotImplemented if (way := _way_of(kind)) is None else way(value)
        place = self._place(value)
        if place is not None:
            reduced = self.of_own(value, *place) if is_own(place[0]) else NotImplemented
            if reduced is not BY_VALUE:
                return reduced
        return copyreg.__newobj__, (kind,), vars(value)  # type: ignore[attr-defined]

    def _reduce_cached_property(self, value: functools.cached_property[Any]) -> Any:
        contents = {k: v for k, v in vars(value).items() if k != "lock"}  # until 3.11
        return functools.cached_property, (value.func,), contents

    def _reduce_method(self, method: types.MethodType | types.BuiltinMethodType) -> Any:
        """Reduce a method of an object.

        ``random.randint`` and ``random.seed`` are methods of one object inside the module. On the
        node they must use that module's object, not a copy for each function.
        """
        owner, name = method.__self__, method.__name__
        if isinstance(owner, types.ModuleType):
            return replaced_original(method) or NotImplemented
        if Broadcast in type(owner).__mro__:  # it arrives as another class, with other methods
            return getattr, (owner, name)
        if owner is None or isinstance(owner, type):
            return NotImplemented
        if getattr(owner, name, None) != method:  # a decorator or a subclass hides it
            return NotImplemented
        module = sys.modules.get(type(owner).__module__)
        if module is None or is_own(module) or getattr(module, name, None) != method:
            return self.of_object(owner, name)
        return getattr, (module, name)

    def of_object(self, owner: Any, name: str) -> Any:
        """Return how to make a method again whose object may be the user's own."""
        return NotImplemented

    def _reduce_typing(self, value: Any) -> Any:
        """Reduce a named object from annotations, such as a TypeVar."""
        place = place_of(value, value.__name__)
        if place is not None:
            reduced = self.of_own(value, *place) if is_own(place[0]) else NotImplemented
            if reduced is not BY_VALUE:
                return reduced
        return _typing_by_value(value)


@functools.lru_cache(maxsize=1024)
def _way_of_cloudpickle(kind: Any) -> Callable[[Any], Any] | None:
    """Return cloudpickle's function for objects of this type, if it has one."""
    if issubclass(kind, types.FunctionType | types.BuiltinFunctionType | type):
        return None
    if kind.__module__ not in OF_CLOUDPICKLE and "cloudpickle" not in sys.modules:
        return None  # importing it takes longer than a small job, and nobody has added types to it
    return machinery.Pickler._dispatch_table.get(kind)  # type: ignore[no-any-return]


@functools.lru_cache(maxsize=1024)
def _way_of(kind: Any) -> Callable[[Any], Any] | None:
    """Return the function that reduces objects of this type; None if pickle does it well."""
    if issubclass(kind, enum.Enum):
        return _reduce_member
    if (kind.__module__, kind.__name__) == ("random", "Random"):
        return _reduce_marker
    if (kind.__module__, kind.__name__) == ("sqlalchemy.util.langhelpers", "symbol"):
        return lambda value: (kind, (value.name,))  # by itself with a hash, which differs there
    if kind.__module__ == "ctypes" and kind.__name__ in ("CDLL", "PyDLL", "_FuncPtr"):
        is_library = kind.__name__ != "_FuncPtr"
        return objects.reduced_library if is_library else objects.reduced_foreign
    if (kind.__module__, kind.__name__) in _OF_WRAPT:
        return _reduce_wrapper
    if objects.loses_attributes(kind):
        return _reduce_with_attributes
    if kind.__module__ in MAINS and isinstance(kind.__reduce__, types.FunctionType):
        return _reduce_by_itself
    if is_put_together(kind):
        return reduced
    constants = objects.constants_of(kind)
    return functools.partial(_reduce_constant, constants) if constants else None


def _reduce_constant(places: Mapping[int, tuple[str, str]], value: Any) -> Any:
    """Reduce an object that an installed module has as a constant to its name, because code
    compares it by identity. Also one that consists of parts that pickle cannot load, such as
    ``mpmath.mp``."""
    module, name = places.get(id(value), ("", ""))
    if getattr(sys.modules.get(module), name, None) is not value:
        return NotImplemented
    has_attributes = type(value).__dictoffset__ != 0
    attributes = object.__getattribute__(value, "__dict__") if has_attributes else {}
    plain = {name: part for name, part in attributes.items() if _is_plain(part)}
    kinds: set[Any] = {type(part) for part in attributes.values()}
    if (
        len(plain) < len(attributes)
        and not any(map(objects.is_never_loaded, kinds))
        and not _has_own_classes(value, attributes)
    ):
        return NotImplemented
    return getattr, (sys.modules[module], name), plain or None, None, None, rebuild.adjust


def _has_own_classes(value: Any, attributes: Mapping[str, Any]) -> bool:
    """Whether the object has classes that were made for it alone, and refer to it."""
    classes = [part for part in attributes.values() if issubclass(type(part), type)]
    return any(held is value for one in classes for held in [*vars(one).values()])


def _is_plain(value: Any) -> bool:
    return type(value) in _PLAIN or (
        type(value) is list and all(type(part) in _PLAIN for part in value)
    )


def _reduce_marker(value: object) -> Any:
    """Reduce ``object()``, which code also compares by identity, or a random generator, which
    objects share, to its name if an installed module has it."""
    module, name = _markers(len(sys.modules)).get(id(value), ("", ""))
    if getattr(sys.modules.get(module), name, None) is not value:
        return markers.reduced(value) if type(value) is object else NotImplemented
    return getattr, (sys.modules[module], name)


@functools.lru_cache(maxsize=1)
def _markers(modules: int) -> dict[int, tuple[str, str]]:
    """Return where installed modules have such objects, by ``id``. Modules that define them are
    last in ``sys.modules``."""
    kinds = object, getattr(sys.modules.get("random"), "Random", object)
    return {
        id(value): (module, name)
        for module, held in [*sys.modules.items()]
        if type(held) is types.ModuleType and not is_own(held)
        for name, value in [*vars(held).items()]
        if type(value) in kinds
    }


def _in_order(attributes: dict[str, Any]) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return a class's attributes in two parts: methods and plain values, and those that can
    contain objects of the class, such as ``Point.ORIGIN``. Making such an object can need the first
    part, and the containers in which the class registers its objects.

    ``__new__`` is in the first part only if objects say what to pass to it. Otherwise it may be
    that of a class with a single object, which is among its attributes.
    """
    rest = {
        name: value
        for name, value in attributes.items()
        if not (name.startswith("__") or hasattr(type(value), "__get__") or type(value) in _PLAIN)
    }
    if not rest:
        return {}, attributes
    empty = {name: type(value)() for name, value in rest.items() if type(value) in _REGISTERING}
    if "__new__" in attributes and attributes.keys().isdisjoint(_PASSING):
        rest["__new__"] = attributes["__new__"]
    return {name: value for name, value in attributes.items() if name not in rest} | empty, rest


_REGISTERING = (dict, list, set, weakref.WeakValueDictionary, weakref.WeakSet)
_PASSING = ("__getnewargs__", "__getnewargs_ex__", "__reduce__", "__reduce_ex__")


def _held_elsewhere(kind: type) -> Any:
    """Return where an installed module has a class whose ``__module__`` is not a module's name, as
    with some compiled code; None for other classes."""
    if kind.__module__ in sys.modules:
        return None
    modules = (one for one in [*sys.modules.values()] if type(one) is types.ModuleType)
    held = (one for one in modules if vars(one).get(kind.__name__) is kind and not is_own(one))
    module = next(held, None)
    return None if module is None else (getattr, (module, kind.__name__))


def replaced_original(value: Any) -> Any:
    """Return how to find a function or class of an installed module that the script has replaced
    with one of its own, which may use it; None for others."""
    module = sys.modules.get(value.__module__ or "")
    there = getattr(module, value.__name__, value)
    if there is value or is_own(module):
        return None
    known = getattr(there, "__globals__", None)
    by = sys.modules.get(getattr(there, "__module__", "")) if known is None else owner_of(known)
    return (rebuild.original, (value.__module__, value.__name__)) if is_own(by) else None


def owner_of(namespace: Mapping[str, Any]) -> types.ModuleType | None:
    """Return the module that has these globals."""
    module = sys.modules.get(namespace.get("__name__", ""))
    return module if getattr(module, "__dict__", None) is namespace else None


def dispatched_by(function: Any) -> tuple[Any, dict[type, Any]] | None:
    """Return the default implementation of a function with ``functools.singledispatch``, and the
    others by type."""
    if getattr(function, "__code__", None) is not _DISPATCHER:
        return None
    others = dict(function.registry)
    return others.pop(object), others


_DISPATCHER = functools.singledispatch(dump_bytes).__code__  # type: ignore[attr-defined]

BY_VALUE = object()
"""Returned by these methods if the object cannot be found by name there."""


class Reference:
    """Pickled in place of an object that a function call makes when the pickle is loaded."""

    def __init__(self, make: Callable[..., Any], arguments: tuple[Any, ...]) -> None:
        self._reduced = make, arguments

    def __reduce__(self) -> Any:
        return self._reduced


class ValuePickler(Pickler):
    """Pickles all of the user's objects by value: for processes without the user's modules."""

    def of_own(self, value: Any, module: types.ModuleType, name: str) -> Any:
        return BY_VALUE

    def own_module(self, module: types.ModuleType) -> Any:
        return BY_VALUE

    def namespace(self, known: Mapping[str, Any], owner: types.ModuleType | None) -> Any:
        return self._about(known)


class DataPickler(Pickler):
    """Pickles items, results and errors, which any process can load."""

    def of_own(self, value: Any, module: types.ModuleType, name: str) -> Any:
        file = getattr(module, "__file__", None)
        return rebuild.known, (module.__name__, file, name, _definition(value))

    def own_module(self, module: types.ModuleType) -> Any:
        return BY_VALUE


class ReadingPickler(Pickler):
    """Pickles iterators as lists of their items, which it reads."""

    def reducer_override(self, value: Any) -> Any:
        if objects.is_read(type(value)):
            return list, (), None, iter(value)
        return Pickler.reducer_override(self, value)


class NotReadingPickler(Pickler):
    """Pickles iterators as empty lists."""

    def reducer_override(self, value: Any) -> Any:
        return (list, ()) if objects.is_read(type(value)) else super().reducer_override(value)


def _definition(value: Any) -> bytes | None:
    """Return a class or function by value; None if that is impossible, for example if it uses a
    lock."""
    _give_lasting_identifier(value)
    try:
        return dump_bytes(value, ValuePickler)
    except MemoryError:
        raise
    except Exception:  # noqa: BLE001  a process with the module does not need the definition
        return None


def _give_lasting_identifier(value: Any) -> None:
    """Identify a class by its name, so that the definitions from several workers make one class."""
    if isinstance(value, type) and value not in machinery._DYNAMIC_CLASS_TRACKER_BY_CLASS:
        module = sys.modules.get(value.__module__)
        identifier = f"{value.__module__}:{value.__qualname__}:{getattr(module, '__file__', '')}"
        with machinery._DYNAMIC_CLASS_TRACKER_LOCK:
            machinery._DYNAMIC_CLASS_TRACKER_BY_CLASS.setdefault(value, identifier)
            machinery._DYNAMIC_CLASS_TRACKER_BY_ID.setdefault(identifier, value)


# ------------------------------------------------------------------ annotations


def annotations_of(value: Any) -> dict[str, Any]:
    """Return the annotations of a function or a class itself, as far as they can be evaluated."""
    if not _IS_LAZY:
        found = (
            vars(value) if isinstance(value, type) else {"__annotations__": value.__annotations__}
        )
        return dict(found.get("__annotations__") or {})
    import annotationlib  # type: ignore[import-not-found,unused-ignore]

    try:
        return dict(annotationlib.get_annotations(value))
    except Exception:  # noqa: BLE001  most often a name that only type checkers import
        text = annotationlib.Format.STRING
        return dict(annotationlib.get_annotations(value, format=text))


def _named_in(annotations: Mapping[str, Any], namespace: Mapping[str, Any]) -> dict[str, Any]:
    """Return the globals that annotations name in strings, which ``typing.get_type_hints`` looks
    up."""
    found = {}
    for annotation in annotations.values():
        for name in _names(annotation):
            value = namespace.get(name)
            if isinstance(value, type | types.ModuleType) or type(value).__module__ == "typing":
                found[name] = value
    return found


def _names(annotation: Any) -> Iterator[str]:
    if isinstance(annotation, typing.ForwardRef):
        annotation = annotation.__forward_arg__
    if isinstance(annotation, str):
        try:
            yield from compile(annotation, "<annotation>", "eval").co_names
        except SyntaxError:
            return
    elif not isinstance(annotation, type):
        for part in getattr(annotation, "__args__", ()):
            yield from _names(part)


def _typing_by_value(value: Any) -> Any:
    kind = type(value).__name__
    module = value.__module__
    if kind == "NewType":
        return rebuild.new_type, (value.__name__, module, value.__supertype__)
    if kind == "TypeAliasType":
        if value.__type_params__:
            made = value.__name__, module, value.__value__, value.__type_params__
            return rebuild.alias_with_parameters, made
        box: list[Any] = []
        empty, state = (value.__name__, module, box), (box, value.__value__)
        return rebuild.make_alias, empty, state, None, None, rebuild.fill_alias
    names = [name for name in _OF_PARAMETERS if getattr(value, f"__{name}__", None)]
    if "infer_variance" in names:
        names = [name for name in names if "variant" not in name]
    settings = {name: getattr(value, f"__{name}__") for name in names}
    if getattr(value, "has_default", bool)():
        settings["default"] = value.__default__
    constraints = getattr(value, "__constraints__", ())
    identifier = machinery._get_or_create_tracker_id(value)
    return rebuild.parameter, (kind, value.__name__, module, constraints, settings, identifier)


_OF_PARAMETERS = ("bound", "covariant", "contravariant", "infer_variance")


def _struct(
    value: Any, attributes: dict[str, Any], annotations: Mapping[str, Any]
) -> tuple[Any, ...]:
    """Return the arguments of :func:`rebuild.make_struct`, and remove the attributes that it
    sets."""
    names, encoded = value.__struct_fields__, value.__struct_encode_fields__
    defaults = dict(zip(reversed(names), reversed(value.__struct_defaults__), strict=False))
    fields = []
    for name, encoded_name in zip(names, encoded, strict=True):
        if name in annotations:  # otherwise the field is inherited
            told: dict[str, Any] = {"name": encoded_name}
            default: Any = defaults.get(name)
            if type(default).__name__ == "Factory":
                told["default_factory"] = default.factory
            elif name in defaults and type(default).__name__ != "NoDefaultType":
                told["default"] = default
            fields.append((name, annotations[name], told))
    config = value.__struct_config__
    settings = {name: getattr(config, name) for name in _OF_STRUCTS if hasattr(config, name)}
    settings["kw_only"] = any(name not in value.__match_args__ for name, _, _ in fields)
    after_init = attributes.get("__post_init__")
    for name in ("__slots__", "__annotations__", "__match_args__", "__module__"):
        attributes.pop(name, None)
    return (
        value.__name__,
        value.__module__,
        machinery._get_bases(value),
        fields,
        settings,
        None if after_init is None else [after_init],
        machinery._get_or_create_tracker_id(value),
        None,
    )


_OF_STRUCTS = (
    *("tag_field", "tag", "omit_defaults", "forbid_unknown_fields", "frozen", "eq", "order"),
    *("repr_omit_defaults", "array_like", "gc", "weakref", "dict", "cache_hash"),
)


def _made_of(*names: str) -> Callable[[Any, Any], Any]:
    """Return a function that pickles an object by its settings, which are its attributes."""

    def reduce(_: Pickler, value: Any) -> Any:
        given = {name: getattr(value, name, None) for name in names}
        given = {name: setting for name, setting in given.items() if setting is not None}
        make: Any = type(value)
        return functools.partial(make, **given), ()

    return reduce


_META = (
    *("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz", "title"),
    *("description", "examples", "extra_json_schema", "extra"),
)
_reduce_json_decoder = _made_of(
    *("object_hook", "parse_float", "parse_int", "parse_constant", "strict", "object_pairs_hook"),
)
_ENCODER = ("enc_hook", "decimal_format", "uuid_format", "order")


def _reduce_weak(_: Pickler, value: Any) -> Any:
    """Reduce a weak dictionary. Entries arrive if something else refers to their objects."""
    return type(value), (dict(value),)


def _reduce_member(value: Any) -> Any:
    """Reduce a member of an enumeration to its name, because a copy of its value, such as a
    function, may not equal the value."""
    kind = type(value)
    if type(value._value_) in _PLAIN:
        return NotImplemented
    is_named = kind._member_map_.get(value._name_) is value
    return (operator.getitem, (kind, value._name_)) if is_named else NotImplemented


_OF_WRAPT = frozenset(
    (
        ("_wrappers", "FunctionWrapper"),
        ("wrapt.wrappers", "FunctionWrapper"),
        ("wrapt._wrappers", "FunctionWrapper"),
        ("wrapt.decorators", "_AdapterFunctionWrapper"),
    )
)
"""Types of functions with a decorator of wrapt."""


def _reduce_wrapper(value: Any) -> Any:
    """Reduce a function with a decorator of wrapt."""
    place = place_of(value, value.__qualname__)
    if place is not None and not is_own(place[0]):
        return place[1]
    kind = next(base for base in type(value).__mro__ if base.__name__ == "FunctionWrapper")
    return kind, (value.__wrapped__, value._self_wrapper, value._self_enabled)


def _reduce_with_attributes(value: Any) -> Any:
    """Reduce an object whose base class does not pickle the attributes that a subclass adds."""
    reduced = value.__reduce_ex__(PROTOCOL)
    attributes = vars(value)
    if not attributes or type(reduced) is str:
        return reduced
    make, arguments, *rest = reduced
    state = rest[0] if rest else None
    if type(state) is dict:
        return reduced
    return make, arguments, (state, attributes), None, None, rebuild.fill_with_attributes


def _reduce_by_itself(value: Any) -> Any:
    """Reduce an object whose class in the script says how. If that is by its name, the node has to
    make the object, because it does not run the script."""
    reduced = value.__reduce_ex__(PROTOCOL)
    if type(reduced) is not str:
        return reduced
    return rebuild.single, (reduced, type(value)), getattr(value, "__dict__", None)


def _reduce_file(_: Any, file: io.TextIOWrapper) -> Any:
    """Send what a file holds; cloudpickle says why other streams cannot be sent."""
    if file.closed or file.isatty() or not (file.readable() and file.seekable()):
        return NotImplemented
    if file in (sys.stdin, sys.stdout, sys.stderr) or not hasattr(file, "mode"):
        return NotImplemented
    position = file.tell()
    file.seek(0)
    text = file.read()
    file.seek(position)
    return rebuild.FileCopy, (text, position, file.name, file.mode)


_REDUCERS: dict[type, Callable[[Any, Any], Any]] = {
    object: lambda _, value: _reduce_marker(value),
    types.FunctionType: Pickler._reduce_function,
    types.CodeType: Pickler._reduce_code,
    types.CellType: Pickler._reduce_cell,
    types.ModuleType: Pickler._reduce_module,
    types.MethodType: Pickler._reduce_method,
    types.BuiltinMethodType: Pickler._reduce_method,
    functools._lru_cache_wrapper: Pickler._reduce_cached,
    functools.cached_property: Pickler._reduce_cached_property,
    io.TextIOWrapper: _reduce_file,
    struct.Struct: lambda _, value: (struct.Struct, (value.format,)),
    weakref.WeakKeyDictionary: _reduce_weak,
    weakref.WeakValueDictionary: _reduce_weak,
    # Scripts have these in globals and annotations, and msgspec does not pickle them.
    msgspec.Meta: _made_of(*_META),
    msgspec.json.Decoder: _made_of("type", "strict", "dec_hook", "float_hook"),
    msgspec.json.Encoder: _made_of(*_ENCODER),
    msgspec.msgpack.Decoder: _made_of("type", "strict", "dec_hook", "ext_hook"),
    msgspec.msgpack.Encoder: _made_of(*_ENCODER),
    **{
        getattr(typing, name): Pickler._reduce_typing
        for name in ("NewType", "TypeVar", "ParamSpec", "TypeVarTuple", "TypeAliasType")
        if hasattr(typing, name)
    },
}
