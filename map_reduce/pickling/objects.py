"""Decide what is sent to the nodes, and how objects are pickled that plain pickle cannot save.

**Which modules are the user's own.** Every node is expected to have Python itself, this library
with its dependencies, compiled code (which cannot be sent), and installed packages. Everything else
is the user's own: the script, the modules beside it, packages installed in editable form, modules
made at run time, notebooks, consoles.

A module counts as installed if it is in a folder into which this interpreter installs packages, or
into which this library was installed. Elsewhere, ``pip install --target`` leaves a record beside
its packages: such a package also counts as installed, unless it is inside the user's project,
because then it is part of that. The name of a folder does not matter.

**Objects that plain pickle cannot save, or not load again.** To load an object, pickle calls
``__new__`` with the class alone, and then looks for ``__setstate__`` in an object that has no
attributes yet. This fails for two common kinds of classes::

    class Proxy:                                    class Tagged(str):
        def __getattr__(self, name):                    def __new__(cls, text, tag):
            return getattr(self.wrapped, name)              ...

It also fails for exceptions whose ``__init__`` takes other arguments than ``args``, and for objects
with slots whose ``__setattr__`` refuses changes.

If such a class does not define its own pickling, the built-in type from which it inherits makes the
object, and the attributes are set directly.

Rows of ``sqlite3`` do not pickle either. They are made again with the same names and values.
"""

from __future__ import annotations

import abc
import contextlib
import copyreg
import enum
import functools
import importlib.machinery
import itertools
import operator
import os
import site
import sys
import threading
import types
import typing
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any, NamedTuple

from map_reduce import errors
from map_reduce.util.lazy import Late

TYPE_CHECKING = False  # as in ``util/environment.py``
if TYPE_CHECKING:
    import inspect

    from cloudpickle import cloudpickle as machinery
else:
    inspect = Late("inspect")
    machinery = Late("cloudpickle.cloudpickle")

THIS_LIBRARY = __name__.partition(".")[0]
NEEDED_BY_IT = frozenset(
    {"cloudpickle", "msgspec", "tqdm", "Pyro4", "serpent", "cryptography", "psutil"}
)
MAINS = frozenset({"__main__", "__mp_main__"})
COMPILED = tuple(importlib.machinery.EXTENSION_SUFFIXES)


def unwrapped(function: Any) -> Any:
    """Return what decorators have wrapped, as :func:`inspect.unwrap` does."""
    return inspect.unwrap(function) if hasattr(function, "__wrapped__") else function


def is_own(module: object) -> bool:
    """Whether the module is the user's own.

    False also for objects in ``sys.modules`` that are not modules.
    """
    if not isinstance(module, types.ModuleType):
        return False
    name = str(module.__name__)
    if name in MAINS:
        return True
    root = name.partition(".")[0]
    if root == THIS_LIBRARY or root in NEEDED_BY_IT or name in sys.builtin_module_names:
        return False
    file = getattr(module, "__file__", None)
    if isinstance(file, str):
        return is_own_file(name, file)
    folders = folders_of(module)
    if folders:  # a namespace package
        return all(is_own_file(name, os.path.join(folder, "__init__.py")) for folder in folders)
    if root != name:  # made at run time by a package, such as six.moves
        return is_own(sys.modules.get(root))
    return getattr(module, "__spec__", None) is None  # frozen modules have one


def folders_of(module: types.ModuleType) -> list[str]:
    """Return the folders in which a package looks for its modules; empty for other modules."""
    return [str(folder) for folder in getattr(module, "__path__", None) or ()]


@functools.lru_cache(maxsize=1 << 14)
def is_own_file(name: str, file: str) -> bool:
    """Whether the module ``name`` with this file is the user's own."""
    if file.endswith(COMPILED) or file.startswith("<frozen"):
        return False
    path = os.path.abspath(file)
    folder = _imported_from(name, path)
    if folder in install_folders():
        return False
    project, library = _project_folder(), _standard_library()
    if path.startswith(library):
        # A project can be inside this folder.
        return project.startswith(library) and path.startswith(project)
    top = name.partition(".")[0]
    if not _is_recorded(folder, top):
        return True
    in_project = os.path.join(folder, "").startswith(project)
    return in_project and not _has_compiled_parts(os.path.join(folder, top))


def _imported_from(name: str, path: str) -> str:
    """Return the folder on the import path in which the module was found."""
    parts = name.count(".") + 1
    if os.path.basename(path).startswith("__init__."):
        parts += 1
    for _ in range(parts):
        path = os.path.dirname(path)
    return path


@functools.cache
def install_folders() -> frozenset[str]:
    """Return the folders that hold installed packages."""
    folders = {*site.getsitepackages(), site.getusersitepackages()}
    here = os.path.dirname(os.path.dirname(os.path.dirname(os.path.abspath(__file__))))
    if _is_recorded(here, THIS_LIBRARY):
        folders.add(here)
    return frozenset(folders | {os.path.realpath(folder) for folder in folders})


@functools.cache
def _project_folder() -> str:
    """Return the script's folder or, without a script, the current folder; it ends with a
    separator. A tool of Python, as in ``python -m unittest``, is not the script."""
    main = sys.modules.get("__main__")
    script, spec = getattr(main, "__file__", None), getattr(main, "__spec__", None)
    is_tool = spec is not None and spec.name.partition(".")[0] in sys.stdlib_module_names
    if is_tool or not isinstance(script, str):
        return os.path.join(os.getcwd(), "")
    return os.path.join(os.path.dirname(os.path.abspath(script)), "")


@functools.lru_cache(maxsize=1 << 10)
def _is_recorded(folder: str, top: str) -> bool:
    """Whether pip has a record of the package or module ``top`` in this folder."""
    records = [*_records(folder)]
    # The record usually has the package's name, so that one is read first.
    records.sort(key=lambda record: not os.path.basename(record).lower().startswith(top.lower()))
    wanted = (f"{top}/", f"{top}.py,")
    for record in records:
        try:
            with open(os.path.join(record, "RECORD"), encoding="utf-8") as lines:
                if any(line.startswith(wanted) for line in lines):
                    return True
        except OSError:
            continue  # a package that another installer has put there
    return False


def _records(folder: str) -> Iterator[str]:
    try:
        with os.scandir(folder) as entries:
            yield from (entry.path for entry in entries if entry.name.endswith(".dist-info"))
    except OSError:
        return  # inside a zip file


def _has_compiled_parts(package: str) -> bool:
    return any(name.endswith(COMPILED) for _, _, names in os.walk(package) for name in names)


@functools.cache
def _standard_library() -> tuple[str, ...]:
    folders = {os.path.dirname(os.__file__)}
    zipped = f"python{sys.version_info[0]}{sys.version_info[1]}.zip"
    folders |= {entry for entry in sys.path if os.path.basename(entry) == zipped}
    both = folders | {os.path.realpath(folder) for folder in folders}
    return tuple(os.path.join(folder, "") for folder in both)


# ------------------------------------------------------------------ objects


_SAY_HOW = (
    *("__reduce__", "__reduce_ex__", "__getstate__", "__setstate__"),
    *("__getnewargs__", "__getnewargs_ex__"),
)
_DEFINED_IN_PYTHON = 1 << 9  # Py_TPFLAGS_HEAPTYPE


@lru_cache(maxsize=1024)
def is_put_together(kind: Any) -> bool:
    """Whether :func:`reduced` should pickle objects of this type."""
    if _is_row(kind):
        return True
    if not kind.__flags__ & _DEFINED_IN_PYTHON:
        return False
    base: Any = base_of(kind)
    if any(_static(kind, name) is not _static(base, name) for name in _SAY_HOW):
        return False
    if issubclass(base, BaseException):
        return _is_by_statement(kind, "__init__") or _is_by_statement(kind, "__new__")
    if base not in _BASES:
        return False
    if _is_by_statement(kind, "__setattr__") and copyreg._slotnames(kind):  # type: ignore[attr-defined]
        return True
    return _static(kind, "__getattr__") is not None or _takes_more(kind, base)


def loses_attributes(kind: Any) -> bool:
    """Whether the user's class inherits a way to be pickled that leaves out its attributes, as that
    of dates, decimal numbers, paths and arrays of numpy does."""
    if not kind.__dictoffset__ or issubclass(kind, BaseException) or not is_by_user(kind):
        return False
    maker = next((base for base in kind.__mro__ if "__reduce__" in vars(base)), object)
    says = [name for name in _SAY_HOW if _static(kind, name) is not _static(maker, name)]
    return maker is not object and not is_by_user(maker) and not says


def constants_of(kind: Any) -> Mapping[int, tuple[str, str]]:
    """Return where the class's own module, or the package around it, has objects of this type, by
    ``id``, if it is installed and such objects equal only themselves."""
    module = sys.modules.get(kind.__module__)
    is_plain = (
        kind.__flags__ & _DEFINED_IN_PYTHON
        and kind.__eq__ is object.__eq__
        and has_default_pickling(kind)
    )
    if module is None or not is_plain or is_own(module):
        return {}
    package = sys.modules.get(kind.__module__.partition(".")[0], module)
    return {
        id(value): (holder.__name__, name)
        for holder in (package, module)
        for name, value in [*vars(holder).items()]
        if type(value) is kind
    }


@lru_cache(maxsize=1024)
def is_never_loaded(kind: Any) -> bool:
    """Whether pickle can save objects of this type, but not load them: it would call ``__new__``
    without the arguments that it needs."""
    says = [name for name in _SAY_HOW if _static(kind, name) is not _static(object, name)]
    return "__setstate__" in says and len(says) < 3 and _takes_more(kind, object)


def reduced(value: Any) -> tuple[Any, ...]:
    """Return the object in the form that ``__reduce__`` returns."""
    kind: Any = type(value)
    if _is_row(kind):
        return make_row, (tuple(value.keys()), tuple(value))
    base: Any = base_of(kind)
    if issubclass(base, BaseException):
        attributes = errors.attributes_of(value)
        return errors.made, (kind, value.args), attributes, None, None, errors.give_attributes
    items = list.__iter__(value) if base is list else None
    pairs = iter(dict.items(value)) if base is dict else None
    plain = _BASES[base]
    arguments = () if plain is None else (plain(value),)
    made = base, kind, arguments, not _takes_more(kind, base)
    return make, made, attributes_and_slots(value), items, pairs, fill


def attributes_and_slots(value: Any) -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the attributes in an object's dict, and those in its slots."""
    kind, get = type(value), object.__getattribute__
    attributes = dict(get(value, "__dict__")) if kind.__dictoffset__ else {}
    slots = {}
    for name in copyreg._slotnames(kind):  # type: ignore[attr-defined]
        try:
            slots[name] = get(value, name)
        except AttributeError:  # the slot has no value yet
            continue
    return attributes, slots


def has_default_pickling(kind: type) -> bool:
    """Whether the class has none of the methods that change how its objects are pickled."""
    return all(_static(kind, name) is _static(object, name) for name in _SAY_HOW)


def makers_of(value: type) -> set[str]:
    """Return the installed packages that make classes like this one in their own way. The import
    makes anew what they keep in such a class, such as the tables and mappers of SQLAlchemy."""
    maker: type = type(value)
    makers = [*maker.__mro__]
    makers += [base for base in value.__mro__[1:] if "__init_subclass__" in vars(base)]
    installed = (one for one in makers if not is_own(sys.modules.get(one.__module__)))
    return {str(one.__module__).partition(".")[0] for one in installed} - sys.stdlib_module_names


def make(base: type, kind: type, arguments: tuple[Any, ...], by_itself: bool) -> Any:
    """Make an object without its attributes. ``by_itself``: call the class's own ``__new__``."""
    new: Callable[..., Any] = kind.__new__ if by_itself else base.__new__
    return new(kind, *arguments)


def fill(value: Any, state: tuple[Mapping[str, Any], Mapping[str, Any]]) -> None:
    """Set the object's attributes."""
    attributes, slots = state
    if attributes:
        object.__getattribute__(value, "__dict__").update(attributes)
    for name, slot in slots.items():
        object.__setattr__(value, name, slot)


def make_row(names: tuple[str, ...], values: tuple[Any, ...]) -> Any:
    """Make a :class:`sqlite3.Row`."""
    import sqlite3

    return sqlite3.Row(_cursor_with(names), values)


@lru_cache(maxsize=64)
def _cursor_with(names: tuple[str, ...]) -> Any:
    """Return a cursor with these column names, because a row takes its names from one."""
    import sqlite3

    columns = ", ".join('null as "' + name.replace('"', '""') + '"' for name in names)
    return sqlite3.connect(":memory:", check_same_thread=False).execute(f"select {columns}")


def _is_row(kind: type) -> bool:
    return kind.__name__ == "Row" and kind.__module__ == "sqlite3"


_BASES: Mapping[type, Callable[[Any], Any] | None] = {
    object: None,
    list: None,
    dict: None,
    str: str.__str__,
    bytes: lambda value: bytes(memoryview(value)),
    int: int.__int__,
    float: float.__float__,
    tuple: lambda value: tuple(tuple.__iter__(value)),
}
"""Types from which a class can inherit, with functions that return an object's plain value."""


def base_of(kind: type) -> Any:
    """Return the nearest base class that is not defined in Python."""
    return next(base for base in kind.__mro__ if not base.__flags__ & _DEFINED_IN_PYTHON)


def _static(kind: type, name: str) -> Any:
    """Return the attribute that the class has, without calling its metaclass."""
    return next((vars(base)[name] for base in kind.__mro__ if name in vars(base)), None)


def _is_by_statement(kind: type, name: str) -> bool:
    """Whether a ``def`` statement has made this method."""
    method = _static(kind, name)
    return isinstance(getattr(method, "__func__", method), types.FunctionType)


@lru_cache(maxsize=1024)
def _takes_more(kind: Any, base: Any) -> bool:
    """Whether its ``__new__`` needs more arguments than its base would get."""
    new = _static(kind, "__new__")
    function = unwrapped(new.__func__ if isinstance(new, staticmethod) else new)
    if not isinstance(function, types.FunctionType):
        return False
    given = 1 if _BASES.get(base) is None else 2
    code = function.__code__  # inspect.signature would evaluate the annotations on Python 3.14
    needed = code.co_argcount + code.co_kwonlyargcount
    needed -= len(function.__defaults__ or ()) + len(function.__kwdefaults__ or {})
    return needed > given


# ----------------------------------------------------------------------
# Iterators and views, which are pickled as the items that they yield.


_VIEWS: tuple[type, ...] = (type({}.keys()), type({}.values()), type({}.items()))
_ENDLESS = (itertools.count, itertools.cycle, itertools.repeat)


def is_read(kind: type) -> bool:
    """Whether values of this type are pickled as the items that they yield."""
    return _is_read(kind)


@lru_cache(maxsize=1024)
def _is_read(kind: Any) -> bool:
    if kind.__module__ not in ("builtins", "itertools") or kind in _ENDLESS:
        return False
    return kind in _VIEWS or hasattr(kind, "__next__")


# ----------------------------------------------------------------------
# Classes by value: what the pickle of a class contains, and how the class is made from it.
#
# The script has run its class statements, with all that its own metaclasses and
# ``__init_subclass__`` did then: they registered the class, checked it, or changed it. The pickle
# has the outcome. So this code does not run again when the class is made elsewhere: it would
# register the class twice, and miss the body and the arguments of the class statement. Code of
# installed packages does run, because these are imported anew in each process and have to learn
# of the class.


PLAIN = (type, abc.ABCMeta, type(typing.Protocol))
_OF_TYPED = type(typing.TypedDict("_", {}))  # type: ignore[operator]
"""All that this metaclass does is in the attributes."""
_OF_ENUMS = ("_member_names_", "_member_map_", "_member_type_", "_value2member_map_")
_OF_MEMBERS = ("_value_", "_name_", "_sort_order_", "__objclass__")


class ClassOrigin(NamedTuple):
    """How a class is made."""

    metaclass: Any
    installed: Any
    """The nearest ancestor of the metaclass that is not the user's own code, such as ``type``."""
    informed: type | None
    """The base whose ``__init_subclass__`` is the user's own, and must not run."""


class EnumMember:
    """A member of an enumeration.

    Args:
        layout: the built-in type whose value the member is, such as ``str``, or ``object``.
        given: the arguments for ``layout.__new__``, after the class.
    """

    def __init__(self, layout: Any, given: tuple[Any, ...], value: Any) -> None:
        self.layout = layout
        self.given = given
        self.value = value


def reduced_class(value: Any) -> tuple[Any, tuple[Any, ...], dict[str, Any], dict[str, Any]]:
    """Return the function that makes the class, its arguments, the class's attributes, and what
    :func:`set_state` needs besides them."""
    kind = type(value)
    installed = next(one for one in kind.__mro__ if not is_by_user(one) and one is not _OF_TYPED)
    origin = ClassOrigin(kind, installed, _informed(value))
    extra = {"installed": installed}
    if issubclass(value, enum.Enum):
        return _reduced_enum(value, origin, extra)
    _, arguments, (attributes, _), *_ = machinery._dynamic_class_reduce(value)
    if "_fields_" in attributes and type(value).__module__ in ("_ctypes", "ctypes._endian"):
        attributes = _with_layout(attributes)
    if installed not in PLAIN and kind is installed and origin.informed is None:
        return make_by_package, arguments, attributes, {}
    _, name, _, given, identifier, *_ = arguments
    if "__orig_bases__" in vars(value):
        given["__orig_bases__"] = attributes["__orig_bases__"]  # Generic looks at them
    if installed in PLAIN and "__slots__" in vars(value):
        given["__slots__"] = _slots(value)
        for slot in given["__slots__"]:
            attributes.pop(slot, None)
    made_by = tuple(origin), name, value.__bases__, given, identifier, None
    return make_class, made_by, attributes, extra


def is_declared(value: Any) -> bool:
    """Whether this is a model of SQLAlchemy, which has to learn of it from its class statement."""
    registry = _static(value, "registry") or _static(value, "_sa_registry")
    return type(registry).__module__ == "sqlalchemy.orm.decl_api"


def made_of(value: Any) -> tuple[Any, tuple[Any, ...]] | None:
    """Return how to make a class that its library makes of other types, such as ``Page[int]`` from
    a generic model of pydantic; None for other classes."""
    generic = vars(value).get("__pydantic_generic_metadata__")
    if generic and generic["origin"] is not None:
        return operator.getitem, (generic["origin"], generic["args"])
    if issubclass(value, type) and not is_by_user(value):  # C code keeps it to itself
        members = [*vars(sys.modules[value.__module__]).values()]
        return next(((type, (member,)) for member in members if type(member) is value), None)
    ctypes = sys.modules.get("ctypes")
    return None if ctypes is None else _made_by_ctypes(value, ctypes)


def _made_by_ctypes(value: Any, ctypes: Any) -> tuple[Any, tuple[Any, ...]] | None:
    if value.__bases__ == (ctypes.Array,) and value.__name__.endswith(f"_Array_{value._length_}"):
        return operator.mul, (value._type_, value._length_)
    if value.__bases__ == (ctypes._Pointer,) and value.__name__.startswith("LP_"):
        return ctypes.POINTER, (value._type_,)
    if value.__qualname__ == "CFUNCTYPE.<locals>.CFunctionType":
        return ctypes.CFUNCTYPE, (value._restype_, *value._argtypes_)
    orders = "__ctype_le__", "__ctype_be__"
    own, other = orders if sys.byteorder == "little" else reversed(orders)
    if _static(value, other) is value:
        return getattr, (getattr(value, own), other)
    return None


def reduced_library(value: Any) -> tuple[Any, ...]:
    """Return how to load this library of ctypes again, with what the script has told about its
    functions."""
    flags = value._FuncPtr._flags_
    held = [one for one in vars(value).values() if type(one) is value._FuncPtr]
    told = {one.__name__: _told(one) for one in held}
    made = type(value), value._name, bool(flags & _USE_ERRNO)
    return make_library, made, told, None, None, fill_library


def reduced_foreign(value: Any) -> tuple[Any, ...]:
    """Return how to find this function of a library again."""
    (library,) = value._objects.values()
    return getattr, (library, value.__name__), _told(value), None, None, tell_types


def _told(function: Any) -> tuple[Any, ...]:
    return function.argtypes, function.restype, getattr(function, "errcheck", None)


def make_library(kind: Any, name: str | None, use_errno: bool) -> Any:
    """Load a library of ctypes."""
    return kind(name, use_errno=use_errno)


def fill_library(library: Any, told: Mapping[str, tuple[Any, ...]]) -> None:
    """Set the types of the library's functions, by name."""
    for name, types_of in told.items():
        tell_types(getattr(library, name), types_of)


def tell_types(function: Any, told: tuple[Any, ...]) -> None:
    """Set what the function takes and returns."""
    function.argtypes, function.restype, check = told
    if check is not None:
        function.errcheck = check


_USE_ERRNO = 8  # as in ctypes


def _with_layout(attributes: dict[str, Any]) -> dict[str, Any]:
    """Return the attributes of a structure of ctypes without the descriptors that its fields make.
    The fields are last, because the others say how to lay them out."""
    kept = {k: value for k, value in attributes.items() if type(value).__name__ != "CField"}
    fields = kept.pop("_fields_")
    return {**kept, "_fields_": fields}


def is_by_user(value: type) -> bool:
    """Whether the user's own code defines the class."""
    module = sys.modules.get(value.__module__)
    return module is None or is_own(module)


def _informed(value: type) -> type | None:
    for base in value.__mro__[1:]:
        if "__init_subclass__" in vars(base):
            return base if is_by_user(base) else None
    return None


def _slots(value: type) -> tuple[str, ...]:
    """Return the slots that the class itself adds, by the names that its attributes have."""
    return tuple(
        name
        for name, attribute in vars(value).items()
        if name in ("__dict__", "__weakref__") or isinstance(attribute, types.MemberDescriptorType)
    )


def make_class(
    origin: tuple[Any, ...],
    name: str,
    bases: tuple[type, ...],
    given: Mapping[str, Any],
    identifier: str,
    _: None,
) -> type:
    """Return a class without its state; the same one for the same identifier."""
    namespace = ClassOrigin(*origin).installed.__prepare__(name, bases)
    namespace.update({sys.intern(key): value for key, value in given.items()})
    made = _made(ClassOrigin(*origin), name, bases, namespace)
    return machinery._lookup_class_or_track(identifier, made)  # type: ignore[no-any-return]


def make_by_package(metaclass: Any, name: str, *given: Any) -> type:
    """Return a class without its state, of a metaclass from an installed package."""
    try:
        made: type = machinery._make_skeleton_class(metaclass, name, *given)
    except Exception as error:
        raise TypeError(
            f"{metaclass.__module__.partition('.')[0]} cannot make the class {name} of the script "
            "again; define it in a module beside the script, which is imported on the nodes. "
            f"{type(error).__name__}: {error}"
        ) from error
    return made


def _made(
    origin: ClassOrigin, name: str, bases: tuple[type, ...], namespace: dict[str, Any]
) -> Any:
    with _silent(origin.informed):
        made = origin.installed.__new__(origin.metaclass, name, bases, namespace)
        origin.installed.__init__(made, name, bases, namespace)
    return made


@contextlib.contextmanager
def _silent(informed: type | None) -> Iterator[None]:
    """Keep a class from learning of the subclasses that this thread makes."""
    tell = None if informed is None else vars(informed).get("__init_subclass__")
    if tell is None:  # also if the class has no state yet
        yield
        return
    thread = threading.get_ident()

    def __init_subclass__(cls: type, /, **given: Any) -> None:
        if threading.get_ident() != thread:
            tell.__get__(None, cls)(**given)

    with _SILENT_LOCK:
        type.__setattr__(informed, "__init_subclass__", classmethod(__init_subclass__))
        try:
            yield
        finally:
            type.__setattr__(informed, "__init_subclass__", tell)


_SILENT_LOCK = threading.RLock()


def set_state(made: Any, definition: tuple[dict[str, Any], dict[str, Any]]) -> None:
    """Set the class's attributes, and those of an enumeration's members."""
    attributes, extra = definition
    installed = extra.get("installed")
    if installed is None:  # pickled by version 0.1.0
        machinery._class_setstate(made, definition)
        return
    for name, attribute in attributes.items():
        if name != "_abc_impl":
            installed.__setattr__(made, name, attribute)
    if "__firstlineno__" in attributes:  # other attributes remove it
        installed.__setattr__(made, "__firstlineno__", attributes["__firstlineno__"])
    for subclass in attributes.get("_abc_impl", ()):
        abc.ABCMeta.register(made, subclass)
    for name, state in extra.get("members", {}).items():
        vars(made._member_map_[name]).update(state)


# ---------------------------------------------------------------- enumerations


def _reduced_enum(
    value: Any, origin: ClassOrigin, extra: dict[str, Any]
) -> tuple[Any, tuple[Any, ...], dict[str, Any], dict[str, Any]]:
    attributes, _ = machinery._class_getstate(value)
    for name in (*_OF_ENUMS, *value.__members__):
        attributes.pop(name, None)
    layout = _layout(value._member_type_)
    members = {
        name: (layout, _content(member, layout), member._value_)
        for name, member in value.__members__.items()
    }
    extra["members"] = {
        member._name_: {k: v for k, v in vars(member).items() if k not in _OF_MEMBERS}
        for member in value.__members__.values()
    }
    identifier = machinery._get_or_create_tracker_id(value)
    arguments = tuple(origin), value.__name__, value.__bases__, members, identifier, None
    return make_enum, arguments, attributes, extra


def _layout(kind: type) -> Any:
    """Return the nearest type with a ``__new__`` that is not the user's own."""
    return next(one for one in kind.__mro__ if "__new__" in vars(one) and not is_by_user(one))


def _content(member: Any, layout: Any) -> tuple[Any, ...]:
    """Return the arguments with which ``layout.__new__`` makes an object equal to the member."""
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
    """Return an enumeration with its members, but without its other attributes."""

    def __new__(cls: type, member: Any) -> Any:
        if isinstance(member, tuple):  # in an enumeration of tuples
            (member,) = member
        made = member.layout.__new__(cls, *member.given)
        made._value_ = member.value
        return made

    def __init__(self: Any, *_: Any) -> None:
        """Keep the user's own ``__init__`` from running again."""

    namespace = ClassOrigin(*origin).installed.__prepare__(name, bases)
    namespace["__new__"], namespace["__init__"] = __new__, __init__
    for member_name, member in members.items():
        namespace[member_name] = EnumMember(*member)
    made = _made(ClassOrigin(*origin), name, bases, namespace)
    for temporary in ("__init__", "__new_member__"):
        if temporary in vars(made):
            type.__delattr__(made, temporary)
    return machinery._lookup_class_or_track(identifier, made)  # type: ignore[no-any-return]
