"""Reads the table of stored names, and compares it with the code and with a trace.

The header of ``tests/project/stored_names.txt`` explains the table.
"""

from __future__ import annotations

import ast
import enum
import functools
import importlib
import inspect
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import msgspec.inspect
from name_tracer import BYTECODE, KEY, PICKLE

TABLE = Path(__file__).resolve().parents[1] / "project" / "stored_names.txt"

FORMAT = "format"
PUBLIC = "public"
FREE = "free"
MARKS = (KEY, PICKLE, FORMAT, PUBLIC, FREE)

_PREFIX = "map_reduce."
_ATTRIBUTE_DEFAULTS = (bool, int, str, type(None), functools.cached_property)


class Row(NamedTuple):
    """A row of the table. ``name`` has the form ``module:qualified.name``."""

    name: str
    marks: frozenset[str]
    members: tuple[str, ...]

    def __str__(self) -> str:
        marks = ",".join(mark for mark in (*MARKS, BYTECODE) if mark in self.marks)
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


def read_trace(log: Path) -> dict[str, Row]:
    """Return the names that ``name_tracer.py`` has logged, with their marks and attributes."""
    rows: dict[str, Row] = {}
    for line in sorted(set(log.read_text(encoding="utf-8").splitlines())):
        kind, module, qualname, attributes = line.split("\t")[:4]
        # Lambdas and inner functions are pickled by value, so their names do not matter.
        if kind == PICKLE and "<" in qualname:
            continue
        name = f"{module.removeprefix(_PREFIX)}:{qualname}"
        row = rows.get(name, Row(name, frozenset(), ()))
        members = dict.fromkeys((*row.members, *attributes.split()))
        rows[name] = Row(name, row.marks | {kind}, tuple(members))
    return rows


def resolve(name: str) -> Any:
    """Look up a name as pickle does."""
    module, _, qualname = name.partition(":")
    return functools.reduce(getattr, qualname.split("."), importlib.import_module(_PREFIX + module))


def name_of(definition: Any) -> str:
    return f"{definition.__module__.removeprefix(_PREFIX)}:{definition.__qualname__}"


def describe(row: Row) -> Row:
    """Return the row with its members recomputed from the current code."""
    from map_reduce._legacy import original_name_of

    definition = resolve(row.name)
    members = []
    if not row.marks.isdisjoint((KEY, PUBLIC)):
        # Cache keys use __module__ and __qualname__, so an alias does not preserve a key.
        name_in_keys = f"{original_name_of(definition.__module__)}:{definition.__qualname__}"
        if name_in_keys != _PREFIX + row.name:
            members.append("as=" + name_in_keys.removeprefix(_PREFIX))
    if KEY in row.marks and name_of(definition) != row.name:
        members.append("moved=" + name_of(definition))
    if not isinstance(definition, type):
        if row.has_stored_instances:
            members += [name for name in row.members if name in _list_parameters(definition)]
    elif row.has_stored_instances and name_of(definition) == row.name:
        members += _list_fields(definition)
        if FORMAT in row.marks:
            members += _describe_encoding(definition)
    return row._replace(members=tuple(members))


def list_unlisted(trace: dict[str, Row]) -> list[str]:
    """Return a proposed row for each observation that the table does not cover."""
    table = {row.name: row for row in read_table()}
    proposals = []
    for name, seen in trace.items():
        listed = table.get(name, Row(name, frozenset(), ()))
        if FREE in listed.marks:
            continue
        if BYTECODE in seen.marks or "<" in name:
            proposals.append(f"{name}: its bytecode is in a key; use a module-level function")
            continue
        try:
            definition = resolve(name)
        except (ImportError, AttributeError):
            # Tests of error messages load pickles with names that do not exist.
            continue
        if PUBLIC in listed.marks and not seen.members:
            continue
        members = [member for member in seen.members if not member.startswith("__")]
        if isinstance(definition, type) and not _stores_attributes(definition):
            members = []
        missing = tuple(member for member in members if member not in listed.members)
        if missing or not seen.marks <= listed.marks:
            row = describe(Row(name, listed.marks | seen.marks, listed.members + missing))
            unknown = [member for member in missing if member not in row.members]
            note = f"  (declare these attributes in the class: {unknown})" if unknown else ""
            proposals.append(f"{row}{note}")
    return proposals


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
