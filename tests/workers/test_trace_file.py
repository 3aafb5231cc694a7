"""The trace file outlives the process that wrote it."""

from __future__ import annotations

from pathlib import Path
from tempfile import TemporaryDirectory

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.workers.trace_file import TraceEntry, TraceWriter, read_trace, track_leak


@given(st.lists(st.text(st.characters(exclude_categories=["Cs"]), max_size=100), min_size=1))
def test_read_trace_returns_last_written_text(texts: list[str]) -> None:
    with TemporaryDirectory() as folder:
        path = Path(folder, "note")
        note = TraceWriter(path)
        for text in texts:
            note.write(text)
            assert read_trace(path) == text
        note.close()
        assert read_trace(path) == texts[-1]


def test_unwritten_or_missing_trace_reads_as_empty(tmp_path: Path) -> None:
    TraceWriter(tmp_path / "note").close()
    assert read_trace(tmp_path / "note") == ""
    assert read_trace(tmp_path / "nowhere") == ""


@pytest.mark.parametrize("data", [b"", b"\1", b"\3" * 4097])
def test_invalid_trace_file_reads_as_empty(tmp_path: Path, data: bytes) -> None:
    (tmp_path / "note").write_bytes(data)
    assert read_trace(tmp_path / "note") == ""


def test_long_text_is_truncated_and_surrogates_are_replaced(tmp_path: Path) -> None:
    note = TraceWriter(tmp_path / "note")
    note.write("é" * 5000)
    assert set(read_trace(tmp_path / "note").rstrip("\ufffd")) == {"é"}
    note.write("a\udcffb")
    assert read_trace(tmp_path / "note") == "a?b"
    note.close()


def test_torn_write_keeps_previous_text(tmp_path: Path) -> None:
    path = tmp_path / "note"
    note = TraceWriter(path)
    note.write("first")
    note.write("second")
    before = path.read_bytes()
    note.write("third, and longer")
    after = path.read_bytes()
    note.close()
    # Simulate a crash after each changed byte, but before the first byte marks the write as
    # complete.
    changed = [place for place in range(1, len(before)) if before[place] != after[place]]
    for count in range(len(changed) + 1):
        torn = bytearray(before)
        for place in changed[:count]:
            torn[place] = after[place]
        path.write_bytes(torn)
        assert read_trace(path) == "second"


@given(
    st.sampled_from(["map", "reduce"]),
    st.integers(0, 1 << 62),
    st.floats(0, 1e9),
    st.text(st.characters(exclude_categories=["Cs", "Cc"]), max_size=200),
    st.text(st.characters(exclude_categories=["Cs"]), max_size=200),
)
def test_trace_entry_round_trips(
    phase: str, position: int, begun_s: float, where: str, record: str
) -> None:
    entry = TraceEntry(phase, position, begun_s, where, record, 1 << 30, 1 << 31)
    assert TraceEntry.parse(entry.text()) == entry


@pytest.mark.parametrize("text", ["", "item 3", "map\0x\01.0\0where\0", "map\01\0", "\0\0\0\0"])
def test_malformed_trace_entry_parses_as_none(text: str) -> None:
    assert TraceEntry.parse(text) is None


def test_long_location_is_truncated_and_record_is_kept() -> None:
    entry = TraceEntry("map", 3, 1.0, "x" * 5000, "'r'")
    read = TraceEntry.parse(entry.text())
    assert read is not None
    assert (read.where, read.record) == ("x" * 1000, "'r'")


@pytest.mark.parametrize(
    ("sizes", "expected"), [([20, 30, 40, 50], 20), ([20, 20, 500, 500], 0), ([20], 0)]
)
def test_leak_excludes_largest_single_increase(sizes: list[int], expected: int) -> None:
    leak = track_leak(iter([sizes[0], *sizes]).__next__)
    assert [next(leak) for _ in sizes][-1] == (expected, sizes[-1])
