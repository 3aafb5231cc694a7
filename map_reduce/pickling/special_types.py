"""Defines pickle reducers for types that pickle or cloudpickle would handle incorrectly.

In this module, a *reducer* is a function that returns what an object's ``__reduce__`` would return.
It is unrelated to a job's reduce function.
"""

from __future__ import annotations

import copyreg
import enum
import functools
import io
import operator
import pickle
import sys
import types
from collections.abc import Callable, Mapping
from typing import Any

from map_reduce.pickling import cloudpickle_internals, markers, objects, rebuild
from map_reduce.pickling.cloudpickle_internals import TypeReducer
from map_reduce.pickling.constants import PROTOCOL
from map_reduce.pickling.introspection import locate
from map_reduce.pickling.objects import needs_custom_reduce, reduce_object
from map_reduce.pickling.ownership import MAIN_NAMES, is_user_module

_PLAIN_OWNERS = (types.NoneType, bytes, bytearray, memoryview)
"""Types of an array's ultimate base that rule out a memmap."""

PLAIN_TYPES = frozenset((int, float, str, bytes, bool, tuple, type(None)))


CLOUDPICKLE_TYPE_MODULES = frozenset(
    ("builtins", "_io", "_weakrefset", "abc", "dataclasses", "logging", "typing")
)
"""Modules that define the types for which cloudpickle has built-in reducers."""

_TYPE_PARAMETER_OPTIONS = ("bound", "covariant", "contravariant", "infer_variance")

_STRUCT_OPTIONS = (
    *("tag_field", "tag", "omit_defaults", "forbid_unknown_fields", "frozen", "eq", "order"),
    *("repr_omit_defaults", "array_like", "gc", "weakref", "dict", "cache_hash"),
)

META_OPTIONS = (
    *("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz", "title"),
    *("description", "examples", "extra_json_schema", "extra"),
)

ENCODER_OPTIONS = ("enc_hook", "decimal_format", "uuid_format", "order")

_WRAPT_TYPES = frozenset(
    (
        ("_wrappers", "FunctionWrapper"),
        ("wrapt.wrappers", "FunctionWrapper"),
        ("wrapt._wrappers", "FunctionWrapper"),
        ("wrapt.decorators", "_AdapterFunctionWrapper"),
    )
)
"""The (module, name) of each wrapper type that wrapt's decorators return."""


@functools.lru_cache(maxsize=1024)
def find_cloudpickle_reducer(kind: Any) -> TypeReducer | None:
    """Return cloudpickle's reducer for a type, or None."""
    if issubclass(kind, types.FunctionType | types.BuiltinFunctionType | type):
        return None
    # Importing cloudpickle takes longer than a small job. If it is not imported yet, nobody can
    # have registered additional types with it.
    if kind.__module__ not in CLOUDPICKLE_TYPE_MODULES and "cloudpickle" not in sys.modules:
        return None
    return cloudpickle_internals.find_type_reducer(kind)


@functools.lru_cache(maxsize=1024)
def find_reducer(kind: Any) -> TypeReducer | None:
    """Return the custom pickle reducer for a type, or None if default pickling works."""
    if issubclass(kind, enum.Enum):
        return _reduce_member
    if (kind.__module__, kind.__name__) == ("random", "Random"):
        return reduce_marker
    if (kind.__module__, kind.__name__) == ("sqlalchemy.util.langhelpers", "symbol"):
        # A symbol's own pickle includes a hash, which differs between processes.
        return lambda value: (kind, (value.name,))
    if kind.__module__ == "ctypes" and kind.__name__ in ("CDLL", "PyDLL", "_FuncPtr"):
        from map_reduce.pickling import ctypes_objects

        if kind.__name__ == "_FuncPtr":
            return ctypes_objects.reduce_foreign_function
        return ctypes_objects.reduce_library
    if kind.__module__ == "multiprocessing.connection" and kind.__name__ == "Connection":
        from map_reduce.pickling.shared_objects import reduce_connection

        return reduce_connection
    if is_manager_proxy(kind):
        from map_reduce.pickling.managers import reduce_proxy

        return reduce_proxy
    if (kind.__module__, kind.__name__) in _WRAPT_TYPES:
        return _reduce_wrapper
    if objects.loses_attributes(kind):
        return _reduce_with_attributes
    if kind.__module__ in MAIN_NAMES and isinstance(kind.__reduce__, types.FunctionType):
        return _reduce_singleton
    if needs_custom_reduce(kind):
        return reduce_object
    constants = objects.find_constants(kind)
    return functools.partial(_reduce_constant, constants) if constants else None


@functools.lru_cache(maxsize=1024)
def find_array_reducer(kind: Any) -> TypeReducer | None:
    """Return a reducer for items that are arrays or tensors. It can return None for a value.

    For an array, the pickled bytes equal NumPy's. However, NumPy runs two imports for each array,
    which takes longer than pickling a small vector.
    """
    if kind.__name__ == "Tensor" and kind.__module__ == "torch":
        return _reduce_tensor_view
    if kind.__name__ != "ndarray" or kind.__module__ != "numpy":
        return None
    # The format is private to NumPy, so it is taken from a sample.
    sample = kind(1)
    load, arguments, *_ = sample.__reduce_ex__(PROTOCOL)
    if arguments[1:] != (sample.dtype, sample.shape, "C"):
        return None

    def reduce(array: Any) -> Any:
        owner = array.base
        while type(owner) is kind:
            owner = owner.base
        if (
            type(owner) in _PLAIN_OWNERS
            and array.dtype.char in "?bBhHiIlLqQefdFD"
            and array.flags.c_contiguous
            and kind not in copyreg.dispatch_table
        ):
            return load, (pickle.PickleBuffer(array), array.dtype, array.shape, arguments[3])
        return None

    return reduce


def _reduce_tensor_view(tensor: Any) -> Any:
    """Reduce a view to a copy of its elements. PyTorch would pickle a row with its whole batch."""
    if tensor.is_nested or str(tensor.layout) != "torch.strided":
        return None
    if tensor.untyped_storage().nbytes() <= tensor.numel() * tensor.element_size():
        return None
    copy = tensor.detach().clone().requires_grad_(tensor.requires_grad)
    vars(copy).update(vars(tensor))
    return copy.__reduce_ex__(PROTOCOL)


def is_manager_proxy(kind: type) -> bool:
    """Return whether a type is a ``multiprocessing.Manager`` proxy class."""
    return issubclass(kind, getattr(sys.modules.get("multiprocessing.managers"), "BaseProxy", ()))


def _reduce_constant(places: Mapping[int, tuple[str, str]], value: Any) -> Any:
    """Pickle an installed module's constant by name, so that ``is`` comparisons keep working.

    This also handles constants with parts that pickle cannot load, such as ``mpmath.mp``.
    """
    module, name = places.get(id(value), ("", ""))
    if getattr(sys.modules.get(module), name, None) is not value:
        return NotImplemented
    has_attributes = type(value).__dictoffset__ != 0
    attributes = object.__getattribute__(value, "__dict__") if has_attributes else {}
    plain = {name: part for name, part in attributes.items() if _is_plain(part)}
    kinds: set[Any] = {type(part) for part in attributes.values()}
    if (
        len(plain) < len(attributes)
        and not any(map(objects.is_unloadable, kinds))
        and not _has_own_classes(value, attributes)
    ):
        return NotImplemented
    return (
        getattr,
        (sys.modules[module], name),
        plain or None,
        None,
        None,
        rebuild.set_plain_attributes,
    )


def _has_own_classes(value: Any, attributes: Mapping[str, Any]) -> bool:
    """Return whether an object has an attribute that is a class with a reference to the object."""
    classes = [part for part in attributes.values() if issubclass(type(part), type)]
    return any(member is value for cls in classes for member in [*vars(cls).values()])


def _is_plain(value: Any) -> bool:
    return type(value) in PLAIN_TYPES or (
        type(value) is list and all(type(part) in PLAIN_TYPES for part in value)
    )


def reduce_marker(value: object) -> Any:
    """Pickle a sentinel or random generator by name if it is a global of an installed module.

    Their identity matters: code compares sentinels with ``is``, and objects share generators.
    """
    module, name = _installed_markers(len(sys.modules)).get(id(value), ("", ""))
    if getattr(sys.modules.get(module), name, None) is not value:
        return markers.reduce_marker(value) if type(value) is object else NotImplemented
    return getattr, (sys.modules[module], name)


@functools.lru_cache(maxsize=1)
def _installed_markers(modules: int) -> dict[int, tuple[str, str]]:
    """Map the ``id`` of each sentinel and RNG in installed modules to its module and name.

    The last match wins, because the defining module comes last in ``sys.modules``. The ``modules``
    argument only serves to invalidate the cache after an import.
    """
    kinds = object, getattr(sys.modules.get("random"), "Random", object)
    return {
        id(value): (module, name)
        for module, loaded in sys.modules.copy().items()
        if type(loaded) is types.ModuleType and not is_user_module(loaded)
        for name, value in vars(loaded).copy().items()
        if type(value) in kinds
    }


def reduce_typing_by_value(value: Any) -> Any:
    """Reduce a ``NewType``, a type alias or a type parameter to its definition."""
    kind = type(value).__name__
    module = value.__module__
    if kind == "NewType":
        return rebuild.make_new_type, (value.__name__, module, value.__supertype__)
    if kind == "TypeAliasType":
        if value.__type_params__:
            arguments = value.__name__, module, value.__value__, value.__type_params__
            return rebuild.make_generic_alias, arguments
        box: list[Any] = []
        empty = (value.__name__, module, box)
        state = (box, value.__value__)
        return rebuild.make_alias, empty, state, None, None, rebuild.fill_alias
    names = [name for name in _TYPE_PARAMETER_OPTIONS if getattr(value, f"__{name}__", None)]
    if "infer_variance" in names:
        names = [name for name in names if "variant" not in name]
    settings = {name: getattr(value, f"__{name}__") for name in names}
    if getattr(value, "has_default", bool)():
        settings["default"] = value.__default__
    constraints = getattr(value, "__constraints__", ())
    identifier = cloudpickle_internals.get_tracking_id(value)
    return rebuild.make_type_parameter, (
        kind,
        value.__name__,
        module,
        constraints,
        settings,
        identifier,
    )


def struct_arguments(
    value: Any, attributes: dict[str, Any], annotations: Mapping[str, Any]
) -> tuple[Any, ...]:
    """Return the arguments with which :func:`rebuild.make_struct` recreates a struct class.

    Also drop the class attributes that ``make_struct`` sets itself.
    """
    names, encoded = value.__struct_fields__, value.__struct_encode_fields__
    defaults = dict(zip(reversed(names), reversed(value.__struct_defaults__), strict=False))
    fields = []
    for name, encoded_name in zip(names, encoded, strict=True):
        # Fields that are not in the class's own annotations are inherited.
        if name in annotations:
            options: dict[str, Any] = {"name": encoded_name}
            default: Any = defaults.get(name)
            if type(default).__name__ == "Factory":
                options["default_factory"] = default.factory
            elif name in defaults and type(default).__name__ != "NoDefaultType":
                options["default"] = default
            fields.append((name, annotations[name], options))
    config = value.__struct_config__
    settings = {name: getattr(config, name) for name in _STRUCT_OPTIONS if hasattr(config, name)}
    settings["kw_only"] = any(name not in value.__match_args__ for name, _, _ in fields)
    after_init = attributes.get("__post_init__")
    for name in ("__slots__", "__annotations__", "__match_args__", "__module__"):
        attributes.pop(name, None)
    return (
        value.__name__,
        value.__module__,
        cloudpickle_internals.get_original_bases(value),
        fields,
        settings,
        None if after_init is None else [after_init],
        cloudpickle_internals.get_tracking_id(value),
        None,
    )


def reducer_from_attributes(*names: str) -> Callable[[Any, Any], Any]:
    """Return a reducer that passes the named attributes to the constructor as keyword arguments."""

    def reduce(_: Any, value: Any) -> Any:
        settings = {name: getattr(value, name, None) for name in names}
        settings = {name: setting for name, setting in settings.items() if setting is not None}
        make: Any = type(value)
        return functools.partial(make, **settings), ()

    return reduce


reduce_json_decoder = reducer_from_attributes(
    *("object_hook", "parse_float", "parse_int", "parse_constant", "strict", "object_pairs_hook"),
)


def reduce_weak(_: Any, value: Any) -> Any:
    """Pickle a weak dictionary as a copy of its entries.

    After unpickling, an entry survives only if its object is also referenced elsewhere.
    """
    return type(value), (dict(value),)


def _reduce_member(value: Any) -> Any:
    """Pickle an enum member by name, unless its value has a primitive type.

    A copy of a value such as a function might not equal the original, so lookup by value fails.
    """
    kind = type(value)
    if type(value._value_) in PLAIN_TYPES:
        return NotImplemented
    is_named = kind._member_map_.get(value._name_) is value
    return (operator.getitem, (kind, value._name_)) if is_named else NotImplemented


def _reduce_wrapper(value: Any) -> Any:
    """Reduce a function that is decorated with wrapt."""
    location = locate(value, value.__qualname__)
    if location is not None and not is_user_module(location[0]):
        return location[1]
    kind = next(base for base in type(value).__mro__ if base.__name__ == "FunctionWrapper")
    return kind, (value.__wrapped__, value._self_wrapper, value._self_enabled)


def _reduce_with_attributes(value: Any) -> Any:
    """Reduce an object whose base class does not pickle the attributes that a subclass adds."""
    reduced = value.__reduce_ex__(PROTOCOL)
    attributes = vars(value)
    if not attributes or type(reduced) is str:
        return reduced
    make, arguments, state, items, entries = (*reduced, None, None, None)[:5]
    if type(state) is dict:
        return reduced
    return make, arguments, (state, attributes), items, entries, rebuild.fill_with_attributes


def _reduce_singleton(value: Any) -> Any:
    """Reduce an instance of a script class that defines ``__reduce__``.

    If that method returns a global's name, the node must create the object itself, because it does
    not run the script.
    """
    reduced = value.__reduce_ex__(PROTOCOL)
    if type(reduced) is not str:
        return reduced
    return rebuild.load_singleton, (reduced, type(value)), getattr(value, "__dict__", None)


def reduce_file(_: Any, file: io.TextIOWrapper) -> Any:
    """Reduce a readable text file to a copy of its contents. Other streams go to cloudpickle."""
    if file.closed or file.isatty() or not (file.readable() and file.seekable()):
        return NotImplemented
    if file in (sys.stdin, sys.stdout, sys.stderr) or not hasattr(file, "mode"):
        return NotImplemented
    position = file.tell()
    file.seek(0)
    text = file.read()
    file.seek(position)
    return rebuild.FileCopy, (text, position, file.name, file.mode)
