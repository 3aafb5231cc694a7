"""A worker reads all records of an input from its splits, however the client has split it."""

import gzip
import tempfile
from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.files.text_splits import plan_file_splits, read_file_blocks
from map_reduce.client.inputs.items import chunking
from map_reduce.client.inputs.items.chunking import item_chunks
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Files
from map_reduce.messages import BlockRef, BlockText
from map_reduce.readers import line_counts

pytestmark = pytest.mark.long

TEXTS = st.lists(
    st.sampled_from(["\n", "\r\n", "\r", "a", "some words", "é", "\u2028", "\x0b", "\x85"])
).map("".join)
ENCODINGS = ["utf-8", "utf-8-sig", "utf-16", "utf-32-be", "latin-1", "cp437", "utf-7"]


def read_records(splits):
    """Return all (key, value) records of the given (split, block file) pairs, in order."""
    return [
        record
        for split, block in splits
        for batch in read_batches(split, block)
        for record in zip(batch.keys, batch.values, strict=True)
    ]


def numbered_lines(text: str) -> list[tuple[int, str]]:
    """Return the expected numbered lines. Lines end at LF, or at CR if the text contains no LF."""
    end = "\n" if "\n" in text else "\r"
    *lines, last = text.split(end)
    lines = [line.removesuffix("\r") if end == "\n" else line for line in lines]
    return list(enumerate([*lines, last] if last else lines))


@pytest.mark.long
@given(
    texts=st.lists(TEXTS, min_size=1, max_size=9),
    encoding=st.sampled_from(ENCODINGS),
    piece_bytes=st.integers(1, 40),
    read_bytes=st.integers(1, 40),
    slots=st.integers(1, 2),
    all_packed=st.lists(st.booleans(), min_size=9, max_size=9),
)
def test_file_lines_round_trip_through_splits_and_blocks(
    texts, encoding, piece_bytes, read_bytes, slots, all_packed
):
    with tempfile.TemporaryDirectory() as name, pytest.MonkeyPatch.context() as patch:
        for bound in ("SPLIT_BYTES_MIN", "SPLIT_BYTES_MAX", "BLOCK_BYTES_MIN", "BLOCK_BYTES_MAX"):
            patch.setattr(text_splits, bound, piece_bytes)
        patch.setattr(line_counts, "READ_BYTES", read_bytes)
        expected, paths = [], []
        for (number, text), packed in zip(enumerate(texts), all_packed, strict=False):
            data = text.encode(encoding, "ignore")
            paths.append(Path(name, f"{number}.gz" if packed else str(number)))
            paths[-1].write_bytes(gzip.compress(data) if packed else data)
            text = data.decode(encoding)
            if encoding == "utf-7" and "\n" not in text:
                expected += [(0, text)] if text else []
            else:
                expected += numbered_lines(text)
        files = describe_input(Files(*paths, encoding=encoding))
        assert (
            read_records((split, None) for split in plan_file_splits(files, slots).splits)
            == expected
        )
        assert read_records(as_block_splits(files, Path(name))) == expected


def as_block_splits(files, folder):
    for number, block in enumerate(read_file_blocks(files, 2)):
        path = folder / f"block{number}"
        path.write_bytes(block.data)
        ref = BlockRef(path.name, len(block.data), b"")
        yield BlockText(ref, block.path, block.start, block.first_line, block.format), path


@given(
    data=st.lists(st.one_of(st.text(), st.integers(), st.none(), st.binary())),
    keyed=st.booleans(),
    bytes_max=st.sampled_from([20, 200, 1 << 20]),
)
def test_list_items_and_dict_pairs_round_trip_through_chunks(data, keyed, bytes_max):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chunking, "CHUNK_BYTES_MAX", bytes_max)
        given_as = {str(n): item for n, item in enumerate(data)} if keyed else data
        expected = list(given_as.items()) if keyed else list(enumerate(data))
        chunks = [(chunk, None) for chunk in item_chunks(describe_input(given_as), 2, 3)]
    assert read_records(chunks) == expected
