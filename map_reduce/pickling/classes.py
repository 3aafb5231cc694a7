"""Pickles classes by value, and recreates them from such pickles.

When the script ran a class statement, the user's metaclasses and ``__init_subclass__`` hooks may
have registered, validated or modified the class. The pickle contains the result. These hooks
therefore do not run again when the class is recreated: they would register it twice, and would not
receive the body and the arguments of the class statement.

The hooks of installed packages do run. Each process imports these packages afresh, so they have to
be notified of the class.
"""

from __future__ import annotations

import abc
import contextlib
import enum
import operator
import sys
import threading
import types
import typing
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

from map_reduce.pickling import aliases, cloudpickle_internals
from map_reduce.pickling.introspection import get_static_attribute
from map_reduce.pickling.objects import SplitState
from map_reduce.pickling.ownership import is_user_class

ClassParts = tuple[Any, tuple[Any, ...], dict[str, Any], dict[str, Any]]
"""The result of :func:`reduce_class`."""

PLAIN_METACLASSES = (type, abc.ABCMeta, type(typing.Protocol))


_TYPED_DICT_META = type(typing.TypedDict("_", {}))  # type: ignore[operator]
"""The metaclass of ``TypedDict``. Its whole effect is captured in the class attributes."""


_ENUM_INTERNALS = ("_member_names_", "_member_map_", "_member_type_", "_value2member_map_")


_MEMBER_INTERNALS = ("_value_", "_name_", "_sort_order_", "__objclass__")

_SUBCLASS_HOOK_LOCK = threading.RLock()


class ClassOrigin(NamedTuple):
    """The metaclass and subclass hook that are involved in creating a class."""

    metaclass: Any
    installed: Any
    """The first class in the metaclass's MRO that is not user code, such as ``type``."""
    hook_base: type | None
    """The base class with a user-defined ``__init_subclass__``, which must not run again."""


class EnumMember:
    """The data needed to recreate one member of an enum.

    Args:
        layout: the built-in type that the member is an instance of, such as ``str`` or ``object``.
        arguments: the arguments that follow the class in the call to ``layout.__new__``.
    """

    def __init__(self, layout: Any, arguments: tuple[Any, ...], value: Any) -> None:
        self.layout = layout
        self.arguments = arguments
        self.value = value


def reduce_class(value: Any) -> ClassParts:
    """Split a class into the parts that are needed to pickle it by value.

    Returns a factory function, its arguments, the class attributes, and additional data for
    :func:`set_state`.
    """
    kind = type(value)
    installed = next(
        base for base in kind.__mro__ if not is_user_class(base) and base is not _TYPED_DICT_META
    )
    origin = ClassOrigin(kind, installed, _base_with_subclass_hook(value))
    extra = {"installed": installed}
    if issubclass(value, enum.Enum):
        return _reduce_enum(value, origin, extra)
    arguments, attributes = cloudpickle_internals.decompose_class(value)
    if "_fields_" in attributes and type(value).__module__ in ("_ctypes", "ctypes._endian"):
        from map_reduce.pickling.ctypes_objects import order_structure_attributes

        attributes = order_structure_attributes(attributes)
    if installed not in PLAIN_METACLASSES and kind is installed and origin.hook_base is None:
        return make_by_package, arguments, attributes, {}
    _, name, _, body, identifier, *_ = arguments
    if "__orig_bases__" in vars(value):
        # typing.Generic reads __orig_bases__ while the class is being created.
        body["__orig_bases__"] = attributes["__orig_bases__"]
    if installed in PLAIN_METACLASSES and "__slots__" in vars(value):
        body["__slots__"] = _slots(value)
        for slot in body["__slots__"]:
            attributes.pop(slot, None)
    class_arguments = tuple(origin), name, value.__bases__, body, identifier, None
    return make_class, class_arguments, attributes, extra


def is_sqlalchemy_model(value: Any) -> bool:
    """Return whether a class is a SQLAlchemy model, which requires a real class statement."""
    registry = get_static_attribute(value, "registry") or get_static_attribute(
        value, "_sa_registry"
    )
    return type(registry).__module__ == "sqlalchemy.orm.decl_api"


def reduce_derived_class(value: Any) -> tuple[Any, tuple[Any, ...]] | None:
    """Reduce a class that a library derives from other types, or return None for other classes.

    An example is ``Page[int]``, where ``Page`` is a generic pydantic model.
    """
    generic = vars(value).get("__pydantic_generic_metadata__")
    if generic and generic["origin"] is not None:
        return operator.getitem, (generic["origin"], generic["args"])
    # C extensions do not always export their metaclasses, so reach it through one of its classes.
    if issubclass(value, type) and not is_user_class(value):
        members = [*vars(sys.modules[value.__module__]).values()]
        return next(((type, (member,)) for member in members if type(member) is value), None)
    if (ctypes := sys.modules.get("ctypes")) is None:
        return None
    from map_reduce.pickling.ctypes_objects import reduce_ctypes_type

    return reduce_ctypes_type(value, ctypes)


def _base_with_subclass_hook(value: type) -> type | None:
    for base in value.__mro__[1:]:
        if "__init_subclass__" in vars(base):
            return base if is_user_class(base) else None
    return None


def _slots(value: type) -> tuple[str, ...]:
    """Return the slots that a class adds to its bases, with private names in mangled form."""
    return tuple(
        name
        for name, attribute in vars(value).items()
        if name in ("__dict__", "__weakref__") or isinstance(attribute, types.MemberDescriptorType)
    )


def make_class(
    origin: tuple[Any, ...],
    name: str,
    bases: tuple[type, ...],
    body: Mapping[str, Any],
    identifier: str,
    _: None,
) -> type:
    """Create a class without its attributes, or return the class that has this identifier."""
    namespace = ClassOrigin(*origin).installed.__prepare__(name, bases)
    namespace.update({sys.intern(key): value for key, value in body.items()})
    cls: type = aliases.track_class(
        identifier, lambda: _create_class(ClassOrigin(*origin), name, bases, namespace)
    )
    return cls


def make_by_package(metaclass: Any, name: str, *arguments: Any) -> type:
    """Like :func:`make_class`, but for a class whose metaclass is from an installed package."""
    bases, body, identifier, _ = arguments
    try:
        cls: type = aliases.track_class(
            identifier,
            lambda: cloudpickle_internals.make_empty_class(metaclass, name, bases, body),
        )
    except Exception as error:
        raise TypeError(
            f"{metaclass.__module__.partition('.')[0]} cannot recreate the script's class {name}; "
            "define it in a module next to the script, which is imported on the nodes. "
            f"{type(error).__name__}: {error}"
        ) from error
    return cls


def _create_class(
    origin: ClassOrigin, name: str, bases: tuple[type, ...], namespace: dict[str, Any]
) -> Any:
    with _suppress_subclass_hook(origin.hook_base):
        cls = origin.installed.__new__(origin.metaclass, name, bases, namespace)
        origin.installed.__init__(cls, name, bases, namespace)
    return cls


@contextlib.contextmanager
def _suppress_subclass_hook(hook_base: type | None) -> Iterator[None]:
    """Disable ``hook_base.__init_subclass__`` for subclasses created by the current thread."""
    hook = None if hook_base is None else vars(hook_base).get("__init_subclass__")
    # The hook is also missing if the base class's attributes have not been set yet.
    if hook is None:
        yield
        return
    thread = threading.get_ident()

    def __init_subclass__(cls: type, /, **keywords: Any) -> None:
        if threading.get_ident() != thread:
            hook.__get__(None, cls)(**keywords)

    with _SUBCLASS_HOOK_LOCK:
        type.__setattr__(hook_base, "__init_subclass__", classmethod(__init_subclass__))
        try:
            yield
        finally:
            type.__setattr__(hook_base, "__init_subclass__", hook)


def set_state(cls: Any, definition: SplitState) -> None:
    """Set the attributes of a recreated class and, for an enum, of its members."""
    attributes, extra = definition
    installed = extra.get("installed")
    # Pickles from version 0.1.0 have no "installed" entry.
    if installed is None:
        cloudpickle_internals.set_class_state(cls, definition)
        return
    for name, attribute in attributes.items():
        if name != "_abc_impl":
            installed.__setattr__(cls, name, attribute)
    # Set __firstlineno__ last, because setting other attributes can remove it.
    if "__firstlineno__" in attributes:
        installed.__setattr__(cls, "__firstlineno__", attributes["__firstlineno__"])
    for subclass in attributes.get("_abc_impl", ()):
        abc.ABCMeta.register(cls, subclass)
    for name, state in extra.get("members", {}).items():
        vars(cls._member_map_[name]).update(state)


def _reduce_enum(value: Any, origin: ClassOrigin, extra: dict[str, Any]) -> ClassParts:
    attributes = cloudpickle_internals.get_class_attributes(value)
    for name in (*_ENUM_INTERNALS, *value.__members__):
        attributes.pop(name, None)
    layout = _find_layout_type(value._member_type_)
    members = {
        name: (layout, _member_arguments(member, layout), member._value_)
        for name, member in value.__members__.items()
    }
    extra["members"] = {
        member._name_: {k: v for k, v in vars(member).items() if k not in _MEMBER_INTERNALS}
        for member in value.__members__.values()
    }
    identifier = cloudpickle_internals.get_tracking_id(value)
    arguments = tuple(origin), value.__name__, value.__bases__, members, identifier, None
    return make_enum, arguments, attributes, extra


def _find_layout_type(kind: type) -> Any:
    """Return the first class in the MRO that defines ``__new__`` and is not user code."""
    return next(
        base for base in kind.__mro__ if "__new__" in vars(base) and not is_user_class(base)
    )


def _member_arguments(member: Any, layout: Any) -> tuple[Any, ...]:
    """Return the arguments for ``layout.__new__`` that recreate an enum member's value."""
    if layout is object:
        return ()
    if hasattr(layout, "__getnewargs__"):
        return tuple(layout.__getnewargs__(member))
    return tuple(layout.__reduce__(member)[1])


def make_enum(
    origin: tuple[Any, ...],
    name: str,
    bases: tuple[type, ...],
    members: Mapping[str, tuple[Any, ...]],
    identifier: str,
    _: None,
) -> type:
    """Create an enum with its members, but without its other attributes."""

    def __new__(cls: type, member: Any) -> Any:
        # An enum that derives from tuple wraps the argument in a tuple.
        if isinstance(member, tuple):
            (member,) = member
        created = member.layout.__new__(cls, *member.arguments)
        created._value_ = member.value
        return created

    def __init__(self: Any, *_: Any) -> None:
        """Do nothing, so that the user's ``__init__`` does not run a second time."""

    namespace = ClassOrigin(*origin).installed.__prepare__(name, bases)
    namespace["__new__"], namespace["__init__"] = __new__, __init__
    for member_name, member in members.items():
        namespace[member_name] = EnumMember(*member)
    created = _create_class(ClassOrigin(*origin), name, bases, namespace)
    for temporary in ("__init__", "__new_member__"):
        if temporary in vars(created):
            type.__delattr__(created, temporary)
    return aliases.track_class(identifier, lambda: created)  # type: ignore[no-any-return]
