"""Splits that span several files: records, positions, and errors that name the right file."""

from __future__ import annotations

import gzip
import os
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

import pytest
from execution_runs import attempt, folder, results_of
from hypothesis import given
from hypothesis import strategies as st
from test_record_batches import PACKERS, file_split, lines_of, records, texts

from map_reduce.errors import (
    InputChangedError,
    InputEncodingError,
    InputMissingError,
    InputUnreadableError,
)
from map_reduce.execution.batches import describe_record
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import (
    BadRecord,
    Failed,
    FileTexts,
    MapWork,
    ReduceOutput,
    Skipping,
    Suspect,
    WholeWork,
    get_split_bytes,
)
from map_reduce.readers import split_reader

ANY = Skipping()


def split_of(paths: Sequence[Path], **format: str) -> FileTexts:
    return FileTexts.of([file_split(path, **format) for path in paths])


def written(here: Path, *contents: bytes) -> list[Path]:
    paths = [here / f"{name}.txt" for name in "abcdefgh"[: len(contents)]]
    for path, content in zip(paths, contents, strict=True):
        path.write_bytes(content)
    return paths


@pytest.fixture
def three(tmp_path: Path) -> list[Path]:
    return written(tmp_path, b"one\ntwo\n", b"three\nfour\nfive", b"six\nseven\n")


@pytest.mark.long
@given(
    contents=st.lists(texts, min_size=1, max_size=5),
    piece=st.integers(1, 8),
    compression=st.sampled_from(list(PACKERS)),
    encoding=st.sampled_from(["utf-8", "utf-16", "utf-8-sig"]),
    keep_bad=st.booleans(),
)
def test_line_numbers_restart_for_each_file_in_split(
    contents: list[str], piece: int, compression: str, encoding: str, keep_bad: bool
) -> None:
    with pytest.MonkeyPatch.context() as patch, folder() as here:
        patch.setattr(split_reader, "CHUNK_BYTES", piece)
        packed = [PACKERS[compression](text.encode(encoding)) for text in contents]
        paths = written(here, *packed)
        split = split_of(paths, encoding=encoding, compression=compression)
        found = list(read_batches(split, None, keep_bad=keep_bad))
        expected = [
            (f"line {number + 1} of {path}", number, line)
            for path, text in zip(paths, contents, strict=True)
            for number, line in enumerate(lines_of(text))
        ]
        assert [
            (describe_record(split, batch, at), batch.keys[at], value)
            for batch in found
            for at, value in enumerate(batch.values)
        ] == expected
        positions = [position for batch in found for position in batch.positions]
        assert positions == list(range(len(expected)))
        reached = [batch.bytes_in for batch in found]
        assert reached == sorted(reached)
        assert not reached or reached[-1] <= get_split_bytes(split) == sum(map(len, packed))


def gone(path: Path) -> None:
    path.unlink()


def rewritten(path: Path) -> None:
    os.utime(path, ns=(0, 1))


def growth(path: Path) -> None:
    path.write_bytes(path.read_bytes() + b"more\n")


def replaced(path: Path) -> None:
    path.unlink()
    path.mkdir()


@pytest.mark.parametrize("at", [0, 1, 2])
@pytest.mark.parametrize(
    ("spoil", "kind", "says"),
    [
        (gone, InputMissingError, "there is no file {} on this node"),
        (
            rewritten,
            InputChangedError,
            "{} has changed since the job was submitted: its content was changed",
        ),
        (growth, InputChangedError, "{} has changed since the job was submitted: it had"),
        (replaced, InputUnreadableError, "{} is not a regular file"),
    ],
)
def test_missing_or_changed_file_in_split_is_named_in_the_error(
    three: list[Path],
    at: int,
    spoil: Callable[[Path], None],
    kind: type[Exception],
    says: str,
) -> None:
    split = split_of(three)
    spoil(three[at])
    with pytest.raises(kind) as caught:
        records(split)
    assert says.format(three[at]) in str(caught.value)
    assert not any(str(path) in str(caught.value) for path in three if path != three[at])


def test_file_modified_during_reading_raises_changed_error(three: list[Path]) -> None:
    batches = read_batches(split_of(three), None)
    assert [*next(batches).values] == ["one", "two"]
    assert [*next(batches).values] == ["three", "four"]
    growth(three[1])
    with pytest.raises(InputChangedError, match=r"b\.txt has changed"):
        list(batches)


def test_encoding_error_reports_offset_within_the_affected_file(tmp_path: Path) -> None:
    paths = written(tmp_path, b"one\ntwo\n", b"three\nab\xff\n", b"\xfe\n")
    with pytest.raises(InputEncodingError, match=r"b\.txt is not utf-8: byte 0xff at offset 8"):
        records(split_of(paths))
    with pytest.raises(InputEncodingError, match=r"c\.txt is not utf-8: byte 0xfe at offset 0"):
        records(split_of([paths[0], paths[2]]))


def test_corrupt_gzip_file_is_named_in_the_error(tmp_path: Path) -> None:
    packed = gzip.compress(os.urandom(99).hex().encode())
    paths = written(tmp_path, gzip.compress(b"a\n"), packed[:-9])
    with pytest.raises(InputUnreadableError, match=r"b\.txt' is a damaged gzip file"):
        records(split_of(paths, compression="gzip"))


def invert(number: int, line: str) -> Any:
    return [("sum", 1 / (line != "four"))]


def no_pairs(number: int, line: str) -> Any:
    return None if line == "four" else [(line, 1)]


def no_pair(number: int, line: str) -> Any:
    return [(line, 1) if line != "four" else "ab"]


def no_key(number: int, line: str) -> Any:
    yield (line, 1) if line != "four" else ([], 1)


@pytest.mark.parametrize("map", [invert, no_pairs, no_pair, no_key])
@pytest.mark.parametrize("combine", [None, lambda key, values: sum(values)])
@pytest.mark.parametrize("careful", [False, True])
@pytest.mark.parametrize("skips", [False, True])
def test_bad_record_is_reported_with_file_and_line(
    three: list[Path],
    tmp_path: Path,
    map: Callable[..., Any],
    combine: Callable[..., Any] | None,
    careful: bool,
    skips: bool,
) -> None:
    functions = LoadedFunctions(map, lambda key, values: sum(values), combine)
    noted: list[tuple[str, int, str, str]] = []
    tracker = ProgressTracker(lambda *note: noted.append(note))
    skipping = ANY if skips else None
    work = MapWork(split_of(three), 2)
    outcome, _ = attempt(work, functions, tmp_path / "o", None, tracker, careful, skipping)
    where = f"line 2 of {three[1]}"
    if skips:
        assert not isinstance(outcome, Failed)
        [bad] = outcome.tally.skipped  # type: ignore[union-attr]
        assert (bad.where, bad.record) == (where, "'four'")
    else:
        assert isinstance(outcome, Failed)
        assert where in outcome.failure.message
        assert "three" not in outcome.failure.message
        assert outcome.suspect is not None
        assert outcome.suspect.position == 3
    if careful:
        assert ("map", 3, where, "'four'") in noted
        assert {note[2] for note in noted if note[1] == 3} == {where}


@pytest.mark.parametrize("at", range(9))
def test_failing_line_is_located_when_file_is_mapped_in_small_batches(
    tmp_path: Path, at: int
) -> None:
    lines = [b"line\n"] * 9
    lines[at] = b"four\n"
    paths = written(tmp_path, b"line\n" * 9, b"".join(lines))
    functions = LoadedFunctions(invert, lambda key, values: sum(values), None)
    outcome, _ = attempt(MapWork(split_of(paths), 2), functions, tmp_path / "o")
    assert isinstance(outcome, Failed)
    assert f"line {at + 1} of {paths[1]}" in outcome.failure.message
    assert outcome.suspect is not None
    assert outcome.suspect.position == 9 + at


def test_progress_tracker_reports_current_file_and_line(three: list[Path], tmp_path: Path) -> None:
    seen = []
    tracker = ProgressTracker()

    def look(number: int, line: str) -> Any:
        seen.append((tracker.current, tracker.records))
        return [(line, number)]

    functions = LoadedFunctions(look, lambda key, values: values, None)
    attempt(WholeWork(split_of(three)), functions, tmp_path / "o", None, tracker)
    a, b, c = three
    assert seen == [
        (f"line {number + 1} of {path}", count)
        for count, (number, path) in enumerate(
            [(0, a), (1, a), (0, b), (1, b), (2, b), (0, c), (1, c)], 1
        )
    ]


def test_skipping_suspect_line_does_not_affect_other_files(
    three: list[Path], tmp_path: Path
) -> None:
    """Every file has a line 2, so the suspect must be identified by its position in the split."""
    functions = LoadedFunctions(lambda n, line: [(line, n)], lambda key, values: values[0], None)
    bad = BadRecord(f"line 2 of {three[1]}", "", "died", kind="died")
    skipping = Skipping(-1, (Suspect("map", 3, bad),))
    work = WholeWork(split_of(three))
    outcome, path = attempt(work, functions, tmp_path / "o", careful=True, skipping=skipping)
    assert isinstance(outcome, ReduceOutput)
    expected = {"one": 0, "two": 1, "three": 0, "five": 2, "six": 0, "seven": 1}
    assert dict(results_of(outcome, path)) == expected
    assert outcome.tally.skipped == (bad,)


def test_undecodable_lines_are_skipped_and_reported_per_file(tmp_path: Path) -> None:
    paths = written(tmp_path, b"a\n\xff\n", b"b\n", b"\xfe\nc\n\xfd")
    functions = LoadedFunctions(lambda n, line: [(line, n)], lambda key, values: values[0], None)
    outcome, path = attempt(WholeWork(split_of(paths)), functions, tmp_path / "o", skipping=ANY)
    assert isinstance(outcome, ReduceOutput)
    assert dict(results_of(outcome, path)) == {"a": 0, "b": 0, "c": 1}
    assert [(bad.where, bad.record) for bad in outcome.tally.skipped] == [
        (f"line 2 of {paths[0]}", r"b'\xff'"),
        (f"line 1 of {paths[2]}", r"b'\xfe'"),
        (f"line 3 of {paths[2]}", r"b'\xfd'"),
    ]
    assert outcome.counts.records_in == 6
    assert outcome.counts.bytes_in == get_split_bytes(split_of(paths))
