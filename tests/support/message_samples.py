"""Builds a sample value for each type that occurs in messages."""

from __future__ import annotations

import types
from enum import Enum
from typing import Annotated, Any, Literal, Union, get_args, get_origin, get_type_hints

import msgspec

from map_reduce.messages.cache_blocks import ReadCached


def sample(kind: Any) -> Any:
    """Return a sample value of a type used in messages, with all optional fields set."""
    plain = {int: 3, str: "ä 1", bytes: b"\x00\xff" * 10, bool: True, float: 0.5, type(None): None}
    if get_origin(kind) is Annotated:
        has_pattern = any(meta.pattern for meta in kind.__metadata__)
        return "0a" * 16 if has_pattern else sample(get_args(kind)[0])
    if kind in plain:
        return plain[kind]
    if get_origin(kind) is Literal:
        return get_args(kind)[-1]
    if get_origin(kind) in (Union, types.UnionType):
        return sample(get_args(kind)[0])
    if get_origin(kind) is tuple and get_args(kind)[-1] is not Ellipsis:
        return tuple(map(sample, get_args(kind)))
    if get_origin(kind) is tuple:
        return (sample(get_args(kind)[0]),) * 2
    if get_origin(kind) in (list, set, frozenset):
        return get_origin(kind)([sample(get_args(kind)[0])])
    if get_origin(kind) is dict:
        return {sample(get_args(kind)[0]): sample(get_args(kind)[1])}
    # A ReadCached is only valid if its rows refer to its names.
    if kind is ReadCached:
        return ReadCached((sample(str),), ((0, 3, 3),))
    if issubclass(kind, Enum):
        return [*kind][-1]
    assert issubclass(kind, msgspec.Struct), kind
    hints = get_type_hints(kind, include_extras=True)
    return kind(**{name: sample(hints[name]) for name in kind.__struct_fields__})
