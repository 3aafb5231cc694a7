"""Helpers that split files and read their records, as a job does."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.files.text_splits import plan_file_splits, read_file_blocks
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Files
from map_reduce.messages import BlockRef, BlockText, Split
from map_reduce.readers import line_counts, split_reader


def shrink(patch: pytest.MonkeyPatch, split_bytes: int, read_bytes: int) -> None:
    """Lower the split and read sizes, so that even small files are split."""
    for name in ("SPLIT_BYTES_MIN", "SPLIT_BYTES_MAX", "BLOCK_BYTES_MIN", "BLOCK_BYTES_MAX"):
        patch.setattr(text_splits, name, split_bytes)
    patch.setattr(line_counts, "READ_BYTES", read_bytes)
    patch.setattr(split_reader, "CHUNK_BYTES", read_bytes)


def records_of(splits: Any, **how: Any) -> Iterator[tuple[int, Any]]:
    for split, block in splits:
        for batch in read_batches(split, block, **how):
            yield from zip(batch.keys, batch.values, strict=True)


def blocks(files: Any, folder: Path) -> Iterator[tuple[Split, Path]]:
    for number, block in enumerate(read_file_blocks(files, 2)):
        path = folder / f"block{number}"
        path.write_bytes(block.data)
        ref = BlockRef(path.name, len(block.data), b"")
        yield BlockText(ref, block.path, block.start, block.first_line, block.format), path


def records(files: Files, folder: Path) -> list[tuple[int, Any]]:
    """Return the files' records, and check that direct reads and uploaded blocks agree."""
    source: Any = describe_input(files)
    found = list(records_of((split, None) for split in plan_file_splits(source, 2).splits))
    assert list(records_of(blocks(source, folder))) == found
    return found


def line_records(path: Path, **options: Any) -> list[tuple[int, Any]]:
    """Return the numbered lines of a file, as :func:`records` does."""
    return records(Files(path, **options), path.parent)
