"""Code that copies an input's description preserves every field, including newly added ones."""

from __future__ import annotations

from typing import Any

import msgspec

from map_reduce.messages import (
    BlockItems,
    BlockRef,
    FileText,
    FileTexts,
    InlineItems,
    Split,
    TextFormat,
)

REF = BlockRef("a block", 3, b"d")


def filled(kind: Any, **given: Any) -> Any:
    """Return an instance of ``kind`` with a non-default value in every field."""
    values = {}
    for field in msgspec.structs.fields(kind):
        if isinstance(field.type, type) and issubclass(field.type, msgspec.Struct):
            values[field.name] = filled(field.type)
        elif isinstance(field.default, bool):
            values[field.name] = not field.default
        else:
            by_type = {str: "x", int: 7, bytes: b"x", bool: True}
            values[field.name] = by_type.get(field.type, field.default)
    return kind(**{**values, **given})


def test_multi_file_split_preserves_all_fields_of_each_file() -> None:
    texts = [
        filled(FileText, path=f"/data/{name}", start=0, first_line=0, end=size, file_size=size)
        for name, size in (("a", 5), ("b", 9))
    ]
    split = FileTexts.of(texts)
    assert split.prefix == "/data/"
    assert [*split.texts()] == texts
    sent = msgspec.msgpack.decode(msgspec.msgpack.encode(split), type=Split)
    assert sent == split


def test_block_items_preserve_all_fields_of_inline_items() -> None:
    items = filled(InlineItems)
    block = items.in_block(REF, lasting=True)
    assert isinstance(block, BlockItems)
    assert (block.ref, block.lasting) == (REF, True)
    shared = {*InlineItems.__struct_fields__} - {"data"}
    assert {name: getattr(block, name) for name in shared} == {
        name: getattr(items, name) for name in shared
    }


def test_file_split_from_version_0_1_is_decoded() -> None:
    old = msgspec.msgpack.encode(["FileTexts", "/data/", "latin-1", "replace", [["a", 3, 4, ""]]])
    [text] = msgspec.msgpack.decode(old, type=FileTexts).texts()
    assert text == FileText("/data/a", 0, 3, 0, 3, 4, TextFormat("latin-1", "replace"))
