"""A task that starts mid-split reads the right records, without parsing the earlier ones."""

import itertools
import json
import pickle
from collections import defaultdict
from datetime import date
from functools import cache, partial

import pytest

from map_reduce import Csv
from map_reduce.client.inputs.cell_rules import describe_cells
from map_reduce.client.inputs.stable.contents import get_format_key_fields
from map_reduce.errors import InputChangedError
from map_reduce.execution.inputs import paused_readers
from map_reduce.execution.inputs.batch_reader import _PICKLE_OFFSETS, read_batches
from map_reduce.messages.splits import BlockText, FileText, PartItems, Rows, TextFormat
from map_reduce.readers import split_reader
from map_reduce.readers.csv.typed_rows import CONVERTERS
from map_reduce.readers.tables.rows import _encode_frame

LOADED = []


def read(split, block=None, **arguments):
    return [
        (*record, batch.bytes_in)
        for batch in read_batches(split, block, keep_bad=True, **arguments)
        for record in zip(batch.positions, batch.keys, batch.values, strict=True)
    ]


def write_block(folder, data, rows):
    block = folder / "block"
    block.write_bytes(data)
    return BlockText(
        ref=None, path="data", start=0, first_line=7, format=TextFormat(rows=rows)
    ), block


def check_ranges(split, block):
    whole = read(split, block)
    for first, last in [(0, 3), (511, 513), (512, 900), (1399, 1400), (1400, 9999)]:
        found = read(split, block, needed=range(first, last))
        assert found[first:last] == whole[first:last] != []
    assert found[0] != whole[0]


def create_csv_format(converter):
    cells, converters = describe_cells(Csv("data", types={"b": converter}))
    return Rows("csv", separator=",", named=True, columns=("a", "b"), cells=cells), converters


@pytest.mark.parametrize("odd", [b"", b"a,b", b'"x\ny",1', b"1,x", b"1,2,3", b"1,\xff", b",1"])
def test_csv_rows_after_irregular_line_keep_their_numbers(tmp_path, odd):
    lines = [odd if n % 700 == 600 else b"%d,%d" % (n, n) for n in range(1500)]
    rows, _ = create_csv_format(int)
    check_ranges(*write_block(tmp_path, b"\n".join(lines), rows))


@pytest.mark.parametrize("odd", [b"", b" ", b"{", b"[]", b"{\xff}", b"{}\r{}", b"null"])
def test_json_lines_after_irregular_line_keep_their_numbers(tmp_path, monkeypatch, odd):
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 500)
    lines = [odd if n % 700 == 600 else b'{"a": %d}' % n for n in range(1500)]
    check_ranges(*write_block(tmp_path, b"\n".join(lines), Rows("json")))


def test_table_rows_and_bad_rows_keep_their_numbers(tmp_path):
    pa = pytest.importorskip("pyarrow")
    days = pa.array([10**9 if n % 100 == 50 else n for n in range(500)], pa.date32())
    batch = pa.record_batch({"day": days, "list": [[n] for n in range(500)]})
    check_ranges(*write_block(tmp_path, _encode_frame([batch] * 3), Rows("table")))


def encode(codes, text):
    return codes.setdefault(text, len(codes))


class Encoder(dict):
    __call__ = encode


def create_counter():
    count = -1

    def convert(text):
        nonlocal count
        count += 1
        return count

    return convert


STATEFUL_CONVERTERS = {
    "setdefault": lambda codes: lambda text: codes.setdefault(text, len(codes)),
    "defaultdict": lambda codes: lambda text: codes[text],
    "bound method": lambda codes: codes.__getitem__,
    "helper": lambda codes: lambda text: encode(codes, text),
    "partial": lambda codes: partial(encode, codes),
    "keyword default": lambda codes: lambda text, *, known=(codes,): known[0][text],
    "decorated": lambda codes: cache(lambda text: codes[text]),
    "iterator": lambda _: partial(next, itertools.count()),
    "object": lambda _: Encoder(),
    "nonlocal": lambda _: create_counter(),
}


@pytest.mark.parametrize("converter", [len, str.strip, json.loads, lambda s: date(int(s), 1, 1)])
def test_stateless_converter_skips_the_earlier_rows(tmp_path, converter):
    rows, converters = create_csv_format(converter)
    with CONVERTERS.bind(converters):
        records = read(*write_block(tmp_path, b"1,4 \n2,5 \n", rows), needed=range(1, 2))
    assert [row["b"] for _, _, row, _ in records] == ["4 ", converter("5 ")]


@pytest.mark.parametrize("name", STATEFUL_CONVERTERS)
def test_converter_with_state_sees_the_earlier_rows(tmp_path, name):
    codes = defaultdict(itertools.count().__next__)
    rows, converters = create_csv_format(STATEFUL_CONVERTERS[name](codes))
    with CONVERTERS.bind(converters):
        records = read(*write_block(tmp_path, b"1,x\n2,y\n3,z\n", rows), needed=range(2, 3))
    assert records[2][2] == {"a": "3", "b": 2}
    stateless, _ = create_csv_format(len)
    keys = [get_format_key_fields(TextFormat(rows=one)) for one in (rows, stateless)]
    assert keys[0] == keys[1]


class Item:
    def __init__(self, number):
        self.number = number

    def __setstate__(self, state):
        vars(self).update(state)
        LOADED.append(self.number)


@pytest.fixture
def part():
    LOADED.clear()
    _PICKLE_OFFSETS.get().cache_clear()
    pickles = [pickle.dumps(([], [*map(Item, range(n, n + 300))])) for n in (0, 300, 600)]
    return PartItems(b"".join(pickles), None, 900, first_index=0)


def test_consecutive_tasks_skip_earlier_pickles(part):
    for first in range(0, 900, 100):
        needed = range(first, first + 100)
        records = read(part, needed=needed)[first : needed.stop]
        assert [(key, item.number) for _, key, item, _ in records] == [(n, n) for n in needed]
    assert sorted(LOADED) == sorted([*range(900)] * 3)


def test_task_does_not_see_shared_object_that_another_task_mutated():
    shared = []
    part = PartItems(pickle.dumps(([], [shared] * 300)), None, 300, first_index=0)
    for first in (10, 20, 20, 0):
        _, _, item, _ = read(part, needed=range(first, first + 10))[first]
        assert item == []
        item.append(first)


DOCUMENTS = {
    "array": (Rows("array"), json.dumps([{"a": [n, "\ud800"]} for n in range(900)], indent=1)),
    "scalars": (Rows("array"), json.dumps([[n] if n % 3 else n for n in range(900)])),
    "lines": (Rows("json"), "".join(f'{{"a": {n}}}\n' if n % 50 else "{\n" for n in range(900))),
    "grouped": (Rows("grouped", begin=">"), "".join(f">{n}\nACGT\n" for n in range(900))),
    "csv": (Rows("csv", separator=","), "".join(f'{n},"a\nb"\n' for n in range(900))),
}


@pytest.fixture
def opened(monkeypatch):
    """The splits that were opened. Readers have short batches, and none is paused at first."""
    splits = []
    open_split = split_reader.open_split
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 300)
    monkeypatch.setattr(split_reader, "open_split", lambda s: splits.append(s) or open_split(s))
    yield splits
    paused_readers._PAUSED.get().clear()


def write_file(folder, rows, text):
    path = folder / "data"
    path.write_text(text)
    status = path.stat()
    size = status.st_size
    return FileText(str(path), 0, size, 0, size, status.st_mtime_ns, TextFormat(rows=rows))


def run_task(split, first, last, released_from=0):
    """Return a task's records, and request batches as ``RecordWindow.parts`` does."""
    records = []
    number = 0
    end = released_from or last
    for batch in read_batches(
        split, None, keep_bad=True, needed=range(first, last), released_from=lambda: released_from
    ):
        if number >= end:
            break
        rows = [*zip(batch.positions, batch.keys, batch.values, strict=True)]
        records += rows[max(0, first - number) : end - number]
        number += len(rows)
    return records


@pytest.mark.parametrize("name", DOCUMENTS)
def test_alternating_tasks_resume_the_readers_of_their_parts(tmp_path, opened, name):
    split = write_file(tmp_path, *DOCUMENTS[name])
    whole = [record[:3] for record in read(split)]
    opened.clear()
    for offset in range(0, 210, 7):
        for first in (400 + offset, offset):
            assert run_task(split, first, first + 7) == whole[first : first + 7]
    assert len(opened) == 2


def test_reader_resumes_at_the_released_records(tmp_path, opened):
    split = write_file(tmp_path, *DOCUMENTS["grouped"])
    run_task(split, 0, 900, released_from=3)
    assert run_task(split, 3, 4) == [(3, 6, ">3\nACGT")]
    assert len(opened) == 1


def test_repeated_task_does_not_see_mutated_records(tmp_path, opened):
    split = write_file(tmp_path, *DOCUMENTS["array"])
    for first in (10, 20, 20, 25, 0):
        for number, _, record in run_task(split, first, first + 10):
            assert record.pop("a")[0] == number


def test_task_after_file_was_rewritten_raises(tmp_path, opened):
    split = write_file(tmp_path, *DOCUMENTS["grouped"])
    run_task(split, 0, 5)
    (tmp_path / "data").write_text(">other\n")
    with pytest.raises(InputChangedError):
        next(read_batches(split, None, needed=range(5, 9), released_from=lambda: 0))


def test_typed_rows_are_converted_in_every_task(tmp_path, opened):
    rows, _ = create_csv_format(int)
    split = write_file(tmp_path, rows, "a,b\n" + "".join(f"x,{n}\n" for n in range(900)))
    for first in (0, 5, 10):
        assert [row["b"] for *_, row in run_task(split, first, first + 5)] == [
            *range(first, first + 5)
        ]


@pytest.mark.parametrize("limit", ["READERS_MAX", "PAUSED_BYTES_MAX"])
def test_paused_readers_are_limited(tmp_path, opened, monkeypatch, limit):
    monkeypatch.setattr(paused_readers, limit, 1)
    split = write_file(tmp_path, *DOCUMENTS["grouped"])
    for first in (400, 0):
        run_task(split, first, first + 5)
    assert len(paused_readers._PAUSED.get()._readers) == (limit == "READERS_MAX")
