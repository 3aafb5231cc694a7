"""Describes the contents of splits that are stored in the DHT: datasets and job results.

Only splits of plain values are described. They are identified by their values, because their bytes
depend on the code that produced them: rows can be stored in packed form, equal strings can be one
object or several, and a pickle contains the names of this library's modules.
"""

from __future__ import annotations

import io
import pickle
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from map_reduce.client.inputs.files.text_splits import TextBlock
from map_reduce.client.inputs.kinds import RingInput
from map_reduce.client.inputs.stable.contents import SplitContent, digest_values
from map_reduce.client.inputs.stable.file_splits import describe_block
from map_reduce.fingerprints import fingerprint_items
from map_reduce.messages import BlockItems, BlockRef, BlockText, InlineItems, PartItems, Split
from map_reduce.messages.splits import get_split_block, get_split_chunks
from map_reduce.system.files import delete_file

_VALUE_TYPES = {
    "builtins": {"bytearray", "complex", "frozenset", "range", "set"},
    "collections": {"Counter", "OrderedDict", "deque"},
    "datetime": {"date", "datetime", "time", "timedelta", "timezone"},
    "decimal": {"Decimal"},
    "fractions": {"Fraction"},
    "uuid": {"UUID"},
}
"""The globals that a pickle of plain values may refer to, by module."""

_ROW_LOADERS = ("unpack_items", "rows_of")
"""This library's functions that load plain rows. Stored pickles can name their former modules."""


def describe_stored_splits(source: RingInput) -> Iterator[SplitContent | None]:
    """Fetch each split's block, and yield its content description. Raises ClusterError."""
    with tempfile.TemporaryDirectory(prefix="map-reduce-") as folder:
        for split in source.splits:
            block = get_split_block(split)
            chunks = get_split_chunks(split) if block is None else (block,)
            if chunks and source.fetch_block is None:
                yield None
            else:
                data = (_read_chunk(chunk, source, Path(folder, "block")) for chunk in chunks)
                yield _describe(split, b"".join(data))


def _read_chunk(chunk: bytes | BlockRef, source: RingInput, scratch: Path) -> bytes:
    if isinstance(chunk, bytes):
        return chunk
    assert source.fetch_block is not None
    path = source.fetch_block(chunk, scratch)
    data = path.read_bytes()
    delete_file(path)
    return data


def _describe(split: Split, block: bytes) -> SplitContent | None:
    if isinstance(split, BlockText):
        text = TextBlock(block, split.path, split.start, split.first_line, split.format)
        return describe_block(text)
    if isinstance(split, PartItems):
        data = block or split.inline
        reading = ("pairs", split.has_origins)
    elif isinstance(split, InlineItems | BlockItems) and not split.picked:
        data = split.data if isinstance(split, InlineItems) else block
        reading = ("pickled items", split.keyed)
    else:
        return None
    if (chunks := _unpickle_plain_values(data)) is None:
        return None
    if not isinstance(split, PartItems):
        items = fingerprint_items([item for chunk in chunks for item in chunk])
        return SplitContent(digest_values(reading, split.first_index, items.digest))
    keys = fingerprint_items([key for some, _ in chunks for key in some])
    values = fingerprint_items([value for _, some in chunks for value in some])
    digest = digest_values(reading, split.first_index, keys.digest, values.digest)
    return SplitContent(digest, tokens=values.tokens)


def _unpickle_plain_values(pickles: bytes) -> list[Any] | None:
    """Load a series of concatenated pickles. Return None unless they contain only plain values."""
    file = io.BytesIO(pickles)
    values = []
    try:
        while file.tell() < len(pickles):
            values.append(_PlainUnpickler(file).load())
    except (pickle.UnpicklingError, EOFError):
        return None
    return values


class _PlainUnpickler(pickle.Unpickler):
    def find_class(self, module: str, name: str) -> Any:
        is_own = module.startswith("map_reduce.")
        if name not in (_ROW_LOADERS if is_own else _VALUE_TYPES.get(module, ())):
            raise pickle.UnpicklingError(f"{module}.{name} is not the type of a plain value")
        return super().find_class(module, name)
