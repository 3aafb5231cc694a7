"""Reads the table of stored names, and compares it with the code.

The header of ``tests/project/stored_names.txt`` explains the table.
"""

from __future__ import annotations

import ast
import enum
import functools
import importlib
import inspect
import pickle
import re
import sys
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec.inspect

TABLE = Path(__file__).resolve().parents[1] / "project" / "stored_names.txt"
PACKAGE = Path(__file__).resolve().parents[2] / "map_reduce"

KEY = "key"
PICKLE = "pickle"
PUBLIC = "public"
FORMAT = "format"
MARKS = (KEY, PICKLE, PUBLIC, FORMAT)

_PREFIX = "map_reduce."
_ATTRIBUTE_DEFAULTS = (bool, int, str, type(None), functools.cached_property)


class Row(NamedTuple):
    """A row of the table. ``name`` is a qualified name, after ``module:`` if pickles contain it."""

    name: str
    marks: frozenset[str]
    members: tuple[str, ...]

    def __str__(self) -> str:
        marks = ",".join(mark for mark in MARKS if mark in self.marks)
        return " ".join((self.name, marks, *self.members))

    @property
    def has_stored_instances(self) -> bool:
        return not self.marks.isdisjoint((KEY, PICKLE, FORMAT))


def read_table() -> list[Row]:
    rows = []
    for line in TABLE.read_text(encoding="utf-8").splitlines():
        if line and not line.startswith("#"):
            name, marks, *members = line.split()
            rows.append(Row(name, frozenset(marks.split(",")), tuple(members)))
    return rows


@functools.cache
def index_definitions() -> dict[str, list[str]]:
    """Return the modules that define each top-level function or class of the package."""
    modules = defaultdict(list)
    for path in sorted(PACKAGE.rglob("*.py")):
        module = ".".join(path.relative_to(PACKAGE.parent).with_suffix("").parts)
        for name in re.findall(r"\n(?:class|def|async def) (\w+)", path.read_text("utf-8")):
            modules[name].append(module.removesuffix(".__init__"))
    return dict(modules)


def unpickle_name(name: str) -> Any:
    """Load a pickle that consists of a reference to ``module:qualified.name``."""
    lines = (_PREFIX + name).replace(":", "\n") + "\n"
    return pickle.loads(pickle.PROTO + b"\x04" + pickle.GLOBAL + lines.encode() + pickle.STOP)


def find_definitions(row: Row) -> list[Any]:
    """Return the definitions that a row can describe. Several modules can define the same name."""
    if ":" in row.name:
        return [unpickle_name(row.name)]
    path = row.name.split(".")
    modules = map(importlib.import_module, index_definitions().get(path[0], ()))
    return [functools.reduce(getattr, path, module) for module in modules]


def describe(row: Row, definition: Any) -> Row:
    """Return the row with its members recomputed from a definition."""
    members = []
    if not isinstance(definition, type):
        members += [name for name in row.members if name in _list_parameters(definition)]
    elif row.has_stored_instances:
        members += _list_fields(definition)
        if FORMAT in row.marks:
            members += _describe_encoding(definition)
    return row._replace(members=tuple(members))


def list_nested_types(cls: type) -> set[type]:
    """Return the library's classes that msgspec encodes as direct parts of this class."""
    parts = (part for field in _inspect_fields(cls) for part in _flatten(field.type))
    return {part.cls for part in parts if _is_library(getattr(part, "cls", object))}


def _is_library(cls: type) -> bool:
    return cls.__module__.startswith(_PREFIX)


def _list_parameters(function: Any) -> list[str]:
    return list(inspect.signature(function).parameters)


def _list_fields(cls: Any) -> list[str]:
    """Return the names of the fields, members or instance attributes, in their order."""
    if issubclass(cls, enum.Enum):
        return [f"{member.name}={member.value}" for member in cls]
    if issubclass(cls, msgspec.Struct):
        pairs = zip(cls.__struct_fields__, cls.__struct_encode_fields__, strict=True)
        return [name if name == encoded else f"{name}>{encoded}" for name, encoded in pairs]
    if issubclass(cls, tuple) and not cls.__dictoffset__:
        return list(getattr(cls, "_fields", ()))
    if not _stores_attributes(cls):
        dicts = (node for node in ast.walk(_find_reduce(cls)) if isinstance(node, ast.Dict))
        return [key.value for node in dicts for key in node.keys if isinstance(key, ast.Constant)]
    names = [*getattr(cls, "_fields", ()), *getattr(cls, "__dataclass_fields__", ())]
    for base in filter(_is_library, reversed(cls.__mro__)):
        names += vars(base).get("__slots__", ())
        names += _list_assigned_attributes(_parse_class(base))
        # Other code can override a default of the class on an instance.
        names += [
            name
            for name, value in vars(base).items()
            if name.islower() and type(value) in _ATTRIBUTE_DEFAULTS
        ]
    return [name for name in dict.fromkeys(names) if not name.startswith("__")]


def _stores_attributes(cls: type) -> bool:
    """Return whether pickles and cache keys contain the attribute names of this class."""
    if issubclass(cls, msgspec.Struct):
        return False
    method = _find_reduce(cls)
    if method is None:
        return True
    source = ast.unparse(method)
    # The digest of an object that is pickled as a global name includes its attributes.
    return any(word in source for word in ("vars(", "__dict__", "super()", "-> str:"))


def _find_reduce(cls: type) -> Any:
    for base in filter(_is_library, cls.__mro__):
        for node in _parse_class(base).body:
            if isinstance(node, ast.FunctionDef) and node.name in ("__reduce__", "__reduce_ex__"):
                return node
    return None


def _list_assigned_attributes(node: ast.AST) -> Iterator[str]:
    """Yield the attributes that the code assigns to ``self``, in source order."""
    match node:
        case ast.Attribute(value=ast.Name(id="self"), attr=name, ctx=ast.Store()):
            yield name
        case ast.Call(func=ast.Attribute(attr="__setattr__"), args=[_, ast.Constant(name), _]):
            yield name
    for child in ast.iter_child_nodes(node):
        yield from _list_assigned_attributes(child)


def _parse_class(cls: type) -> ast.ClassDef:
    if inspect.ismethoddescriptor(vars(cls).get("__reduce_ex__")):
        # A type of the C extension has no source, and is pickled without attributes.
        [stub] = ast.parse("class Compiled:\n def __reduce_ex__(self): ...").body
        assert isinstance(stub, ast.ClassDef)
        return stub
    return _parse_classes(cls.__module__)[cls.__name__]


@functools.cache
def _parse_classes(module: str) -> dict[str, ast.ClassDef]:
    tree = ast.parse(inspect.getsource(sys.modules[module]))
    return {node.name: node for node in ast.walk(tree) if isinstance(node, ast.ClassDef)}


def _describe_encoding(cls: Any) -> Iterator[str]:
    """Yield the tag of a struct, its layout, and the strings that its fields can have."""
    if issubclass(cls, msgspec.Struct):
        config = cls.__struct_config__
        yield "layout=array" if config.array_like else "layout=object"
        if config.tag is not None:
            yield f"tag={config.tag_field}:{config.tag}"
    for field in _inspect_fields(cls):
        values = [value for part in _flatten(field.type) for value in getattr(part, "values", ())]
        if values:
            yield f"{field.name}=" + "|".join(sorted(map(str, values))).replace(" ", "\\x20")


@functools.cache
def _inspect_fields(cls: type) -> tuple[msgspec.inspect.Field, ...]:
    return getattr(msgspec.inspect.type_info(cls), "fields", ())


def _flatten(info: Any) -> Iterator[Any]:
    """Yield a type and the types that it contains, without entering classes."""
    yield info
    parts = [getattr(info, name, None) for name in ("type", "item_type", "key_type", "value_type")]
    parts += getattr(info, "types", ())
    parts += getattr(info, "item_types", ())
    for part in filter(None, parts):
        yield from _flatten(part)
