"""The positions, keys, origins and descriptions of records in every kind of split."""

import pickle
from functools import partial
from types import SimpleNamespace

import pytest
from execution_runs import items_split
from msgspec.structs import replace
from worker_fakes import assert_fields, write_split

from map_reduce.errors import InputError, InputUnreadableError, MapError
from map_reduce.execution.batches import MapArguments, UnreadableInput, describe_record
from map_reduce.execution.inputs import text_batches
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.inputs.cursor import SplitCursor
from map_reduce.execution.inputs.text_batches import read_text_chunks
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.step_failures import StepFailure
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.execution.user_code.map_errors import map_failure
from map_reduce.messages.splits import (
    BlockRef,
    BlockText,
    FileTexts,
    PartItems,
    Rows,
    TextFormat,
    UnreadFile,
    UnreadFiles,
)
from map_reduce.plan.labels import StepLabel
from map_reduce.readers import split_reader
from map_reduce.readers.text.lines import Lines

REF = BlockRef("", 0, b"")


def visit(split, block=None, step=None, note=None, **options):
    """Yield a cursor at each record of a split."""
    tracker = ProgressTracker()
    tracker.window = RecordWindow()
    cursor = SplitCursor(split, read_batches(split, block, **options), tracker, note, step)
    for keys, records in cursor.read(SimpleNamespace(size=2)):
        for _ in zip(keys, records, strict=False):
            yield cursor


def describe(split, block=None, **options):
    return [(at.position, *at.task_input(), at.name()) for at in visit(split, block, **options)]


def make_parts(*batches, **fields):
    return PartItems(b"".join(map(pickle.dumps, batches)), None, 0, **fields)


def test_items_are_located_by_index_key_or_original_file():
    assert describe(items_split([*"abc"], 7))[2] == (9, 9, "c", ("", 9), "item 9")
    assert describe(items_split(["ka", "lb"], 7, True))[1] == (1, "l", "b", ("", 8), "key 'l'")
    picked = replace(items_split([("k", "a", "", 0), (4, "b", "f", 4)], 7, True), picked=True)
    assert describe(picked) == [
        (0, "k", "a", ("", 0), "key 'k'"),
        (1, 4, "b", ("f", 4), "line 5 of f"),
    ]


def test_results_of_a_job_are_read_as_pairs_or_items(tmp_path):
    batches = ([*"kl"], [1, 2]), (["m"], [3]), (["n"], [4])
    split = make_parts(*batches)
    assert describe(split) == [
        (n, key, n + 1, ("", None), f"key {key!r}") for n, key in enumerate("klmn")
    ]
    (tmp_path / "block").write_bytes(split.inline)
    for stored in (PartItems(b"", REF, 4), PartItems(b"", None, 4, pieces=(REF,))):
        assert describe(stored, tmp_path / "block") == describe(split)
    for first in (0, 10):
        split = make_parts(*batches, ([], [5]), first_index=first)
        items = enumerate([*zip("klmn", range(1, 5), strict=True), 5], first)
        assert describe(split) == [(n - first, n, item, None, f"item {n}") for n, item in items]
        sizes = [batch.bytes_in for batch in read_batches(split, None)]
        assert (sizes[0], sizes[-1]) == (len(pickle.dumps(batches[0])), len(split.inline))


def test_stored_records_keep_their_original_keys_and_locations():
    origins, stored_keys, keys, places = zip(
        (("a", "line", 4), None, 4, "line 5 of a"),
        (("a", "line", 9), 0, 0, "line 10 of a"),
        (("b", "line", 1), None, 1, "line 2 of b"),
        (("b", "row", 3), None, 3, "row 3 of b (counted from 0)"),
        (("c", "", 0), None, "c", "c"),
        (("", "key", 6), None, None, "key None"),
        (("", "line", 2), None, 2, "item 2 (counted from 0)"),
        strict=True,
    )
    items = [Placed("", MapArguments(key, n)) for n, key in enumerate(stored_keys)]
    split = make_parts((origins, items), first_index=50, has_origins=True)
    for n, cursor in zip(range(len(items)), visit(split), strict=True):
        assert (cursor.position, cursor.locate()) == (n, origins[n])
        failure = cursor.failure(MapError, detail="!")
        assert (failure.where, failure.location.call) == (
            f"in map, at {places[n]}: {n}!",
            (keys[n], n),
        )


def test_unnumbered_lines_get_their_true_numbers_on_demand(tmp_path):
    split = write_split(tmp_path / "f", b"a\nb\nc\nd\n", 4, is_numbered=False)
    path = split.path
    assert describe(split)[1] == (1, 3, "d", (path, 3), f"line 4 of {path}")
    [batch] = read_batches(split, None)
    assert (
        describe_record(split, batch, 1, without_reading=True) == f"line 2 of {path} after byte 4"
    )
    assert [chunk.place for chunk in read_text_chunks(split, None)] == [f"{path} after byte 4"]


@pytest.mark.parametrize("kind", ["file", "files", "block"])
def test_batches_and_chunks_of_text_number_their_lines_and_bytes(tmp_path, monkeypatch, kind):
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 6)
    lines = ["aa", "bb", "é", "cc", "dd", "ee", "f"]
    data = "\n".join(lines).encode()
    files = [write_split(tmp_path / name, data) for name in ("abc" if kind == "files" else "a")]
    first = 0 if kind == "files" else 5
    split = FileTexts.of(files)
    if kind == "file":
        split = write_split(tmp_path / "a", b"\n" * first + data, first, first)
    elif kind == "block":
        split = BlockText(REF, files[0].path, first, first, TextFormat())
    expected = [(line, (file.path, n)) for file in files for n, line in enumerate(lines, first)]
    block = tmp_path / "a"
    assert [(row[0], row[2:4]) for row in describe(split, block)] == [*enumerate(expected, first)]
    chunks = [*read_text_chunks(split, block)]
    assert expected == [
        (line, (chunk.place, n))
        for chunk in chunks
        for n, line in enumerate(chunk.data.decode().split(), chunk.first_line)
    ]
    assert sum(chunk.lines for chunk in chunks) == len(expected)
    assert (
        chunks[-1].bytes_in == [*read_batches(split, block)][-1].bytes_in == len(data) * len(files)
    )


def test_only_plain_text_has_chunks(tmp_path):
    formats = TextFormat("latin-1"), TextFormat(rows=Rows("json"))
    files = [write_split(tmp_path / one.encoding, b"1\n", format=one) for one in formats]
    for split in (*files, items_split([])):
        assert [*read_text_chunks(split, None)] == [None]


def test_bad_line_of_a_block_is_kept_or_reported_with_its_offset(tmp_path, monkeypatch):
    monkeypatch.setattr(split_reader, "CHUNK_BYTES", 4)
    (tmp_path / "block").write_bytes(b"abc\n\xff\n")
    split = BlockText(REF, "f", 700, 0, TextFormat())
    assert describe(split, tmp_path / "block", keep_bad=True)[1][2].data == b"\xff"
    with pytest.raises(InputError, match="704"):
        describe(split, tmp_path / "block")


def test_unreadable_file_is_one_record_if_it_counts_as_bad(tmp_path):
    files = [write_split(tmp_path / name, b"1\n2\n") for name in "abc"]
    (tmp_path / "b").unlink()
    split = FileTexts.of(files)
    rows = describe(split, keep_bad=True)
    assert [row[:2] for row in rows] == [*enumerate([0, 1, 0, 0, 1])]
    assert (rows[2][2].size_bytes, rows[2][4]) == (4, files[1].path)
    assert [batch.bytes_in for batch in read_batches(split, None, keep_bad=True)] == [4, 8, 12]
    assert len(describe(split, keep_bad=True, is_bad=lambda *_: False)) == 4
    assert describe(replace(files[1], text_start=2), keep_bad=True) == []
    csv = replace(files[1], format=TextFormat(rows=Rows("csv", ",")))
    assert (
        len(describe(csv, keep_bad=True))
        == len(describe(replace(files[1], end=2), keep_bad=True))
        == 1
    )
    with pytest.raises(InputError):
        describe(replace(csv, end=2), keep_bad=True)
    unread = UnreadFiles((UnreadFile("a", "locked"), UnreadFile("b", "gone")))
    assert describe(unread, keep_bad=True)[1] == (1, 0, UnreadableInput("gone"), ("b", 0), "b")
    with pytest.raises(InputUnreadableError, match="locked"):
        describe(unread)


def test_rest_of_a_failing_file_or_archive_member_is_one_record(tmp_path, monkeypatch):
    def fail_after_first_chunk():
        yield b"a\nb\n", 4
        raise InputUnreadableError("damaged")

    split = write_split(tmp_path / "f", b"a\nb\nc\nd\ne\n")
    for path, later in ((split.path, []), ("f/member", [(3, 0, "z")])):
        texts = [
            SimpleNamespace(
                path=name, first_line=0, pieces=chunks, lines=partial(Lines, name, TextFormat(), 0)
            )
            for name, chunks in ((path, fail_after_first_chunk()), ("f/next", [(b"z\n", 10)]))
        ]
        monkeypatch.setattr(text_batches, "read_text_streams", lambda _, texts=texts: iter(texts))
        rows = describe(split, keep_bad=True)
        assert rows[2] == (
            2,
            2,
            UnreadableInput("damaged", 10),
            (path, 2),
            f"{path}, from line 3 on",
        )
        assert [row[:3] for row in rows[3:]] == later


def test_step_failure_names_its_record_or_the_end_of_its_batch():
    step, batched = StepLabel(2, "step 2"), StepLabel(3, "step 3", True)
    item = Placed("", "x")
    trace = []
    for cursor in visit(
        items_split(["ka", "lb", "mc", "nd"], keyed=True),
        step=step,
        note=lambda *entry: trace.append(entry),
    ):
        same = cursor.step_failure(StepFailure(step, "d", KeyError()))
        other = cursor.step_failure(StepFailure(batched, item, KeyError()))
    assert same.where == "in step 2, at key 'n': 'd'"
    assert other.where == "in step 3, at the batch that ends with key 'n': 'd'; the step got 'x'"
    assert other.location == ("map", 3, "key 'n', in step 3", "'d'", (3, (item,)))
    assert_fields(other, step=batched, items=("x",))
    assert (cursor.origin(), trace) == (None, [("", -1, "", "")] * 3)
    last = cursor.step_failure(StepFailure(batched, "x", TypeError("string indices")))
    assert last.where.startswith(
        "in step 3, at the batch that ends with key 'n'; the step got 'x'\n"
    )
    assert last.location == ("map", -1, "step 3", "", (3, ("x",)))
    invalid = map_failure(cursor, ValueError(), [1, 2, 3])
    assert_fields(invalid, where="in step 2", location=None)
    assert invalid.headline.startswith("the item [1, 2, 3], of type list and length 3,")
