"""Built-in map functions return the same results on whole text chunks as line by line."""

from __future__ import annotations

import gzip
import re
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest
from assembled import assemble
from execution_runs import attempt, folder, patch_everywhere, results_of
from hypothesis import example, given
from hypothesis import strategies as st
from msgspec import structs

from map_reduce import maps, reducers
from map_reduce.execution.map import builtin_maps
from map_reduce.execution.map.builtin_maps import required_literal
from map_reduce.execution.map.mapper import Mapper
from map_reduce.messages import (
    BlockRef,
    BlockText,
    Failed,
    FileText,
    FileTexts,
    MapOutput,
    MapWork,
    Outcome,
    ReduceOutput,
    Split,
    TextFormat,
    WholeWork,
)
from map_reduce.messages.local_files import LocalInput
from map_reduce.readers import split_reader
from map_reduce.util import native

pytestmark = pytest.mark.skipif(native.compiled is None, reason="there is no compiled part")

SPACES = " \t\v\f\r\x1c\x1f\x85\xa0\u2028\u3000"
LETTERS = "aB1" * 5 + " \n" * 6 + ";-." + SPACES + "\0éΣİ\u0307漢😀"
TEXTS = st.text(alphabet=LETTERS, max_size=60).map(str.encode)
PARTS = st.sampled_from(["a", "12", "7", "é", "-3", "1" * 19, "x" * 17, "漢", "a\0"])
SEPARATED = st.lists(st.lists(PARTS, min_size=3, max_size=4), max_size=5)
TABLES = st.builds(lambda lines, separator, end: end.join(map(separator.join, lines)).encode(),
                   SEPARATED, st.sampled_from([" ", " a", ";", "\x1c"]),
                   st.sampled_from(["\n", "\r\n"]))  # fmt: skip
DAMAGED = st.builds(lambda text, at, byte: text[:at] + byte + text[at:], TEXTS, st.integers(0, 60),
                    st.sampled_from([b"\xff", b"\xc3", b"\xed\xa0\x80", b""]))  # fmt: skip
PATTERNS = [
    "a",
    "a(B|1)*",
    "^a B",
    "a\\b",
    "(?i)b",
    "é",
    "aB|1",
    "(?x) a  B",
    "\\s$",
    "(?=a)",
    "a\n",
]
FUNCTIONS = st.one_of(
    st.sampled_from([maps.words, maps.lower_words, maps.lines]),
    st.sampled_from(PATTERNS).map(maps.matches),
)


def add(key: Any, values: Any) -> Any:
    return sum(values)


@dataclass
class Ended:
    """An attempt's outcome and results, in comparable form."""

    outcome: Outcome
    results: Any


def run(function: Any, reduce: Any, split: Split, partitions: int = 0, block: Any = None) -> Ended:
    work = MapWork(split, partitions) if partitions else WholeWork(split)
    with folder() as here:
        given = (
            work,
            assemble(function, reduce, None),
            here / "out",
            LocalInput(split=block),
        )
        outcome, path = attempt(*given)
        if isinstance(outcome, Failed):
            return Ended(outcome, None)
        assert isinstance(outcome, MapOutput | ReduceOutput)
        counts = structs.replace(outcome.counts, user_s=0.0, seek_s=0.0)
        if isinstance(outcome, MapOutput):
            assert path is not None
            return Ended(structs.replace(outcome, counts=counts), path.read_bytes())
        results = results_of(outcome, path)
        return Ended(structs.replace(outcome, counts=counts), results)


def split_of(path: Path, **format: Any) -> FileText:
    status = path.stat()
    size = status.st_size
    return FileText(str(path), 0, size, 0, size, status.st_mtime_ns, TextFormat(**format))


@pytest.mark.long
@given(
    text=st.one_of(TEXTS, TABLES, TABLES, DAMAGED),
    function=FUNCTIONS,
    reduce=st.sampled_from([reducers.sum, reducers.count, add]),
    partitions=st.sampled_from([0, 0, 3]),
    piece_bytes=st.sampled_from([1, 16, 1 << 18]),
)
@example(b"a\n" + b"x" * 99 + b"\n", maps.lines, reducers.count, 0, 1 << 18)
@example(b"aB\n" * 40 + b"B\n" * 40, maps.matches("a"), reducers.count, 0, 16)
def test_text_fast_path_matches_calling_map_per_line(
    text, function, reduce, partitions, piece_bytes
):
    with folder() as here, pytest.MonkeyPatch.context() as patch:
        patch.setattr(split_reader, "CHUNK_BYTES", piece_bytes)
        path = here / "text"
        path.write_bytes(text)
        quickly = run(function, reduce, split_of(path), partitions)
        patch_everywhere(patch, has_text_fast_path=lambda functions: False)
        assert quickly == run(function, reduce, split_of(path), partitions)


@pytest.fixture
def only_quickly(monkeypatch, requires_c_extension):
    """Fail the test if a task falls back from the fast path to the general map loop."""

    def fail(side):
        raise AssertionError("mapped in the ordinary way")

    monkeypatch.setattr(Mapper, "run", fail)


@pytest.mark.parametrize(
    ("function", "found"),
    [
        (maps.words, {"Ab": 2, "é": 2, "1": 4, "漢": 2, "12": 2}),
        (maps.lower_words, {"ab": 2, "é": 2, "1": 4, "漢": 2, "12": 2}),
        (maps.lines, {"Ab é 1": 2, "1 漢 12": 2}),
        (maps.matches("漢|b"), {"Ab é 1": 2, "1 漢 12": 2}),
        (maps.matches("b é"), {"Ab é 1": 2}),
    ],
    ids=lambda given: getattr(given, "__qualname__", ""),
)
def test_builtin_map_handles_every_kind_of_text_split(only_quickly, tmp_path, function, found):
    text = "Ab é 1\r\n1 漢 12"
    (tmp_path / "a").write_text(text, newline="")
    (tmp_path / "b").write_bytes(gzip.compress(text.encode()))
    one = split_of(tmp_path / "a")
    both = FileTexts.of([one, split_of(tmp_path / "b")])
    stored = BlockText(BlockRef("b", 0, b""), "a", 0, 0, TextFormat())
    for split, block, share in ((one, None, 2), (both, None, 1), (stored, tmp_path / "a", 2)):
        ended = run(function, reducers.sum, split, block=block)
        assert dict(ended.results) == {key: count // share for key, count in found.items()}
        assert ended.outcome.counts.records_in == 4 // share


@pytest.mark.parametrize(
    ("pattern", "literal"),
    [
        ("buffer over(flow|run)s?", "buffer over"),
        ("(ab(cd)e)f", "abcdef"),
        ("a|b", ""),
        ("ab*c", "a"),
        ("(?i)error", ""),
        ("(?i:error) in", " in"),
        ("(?x) a b # c", "ab"),
        ("\\d+ é", " é"),
        ("\ud83d", ""),
        ("", ""),
    ],
)
def test_required_literal_is_extracted_from_regex(pattern, literal):
    assert required_literal(re.compile(pattern)) == literal.encode()


def test_slow_lines_fall_back_to_regular_map_loop(tmp_path, monkeypatch):
    (tmp_path / "a").write_text("ab\n" * 9)
    monkeypatch.setattr(builtin_maps, "SLOW_CHUNK_S_MIN", 0.0)
    monkeypatch.setattr(builtin_maps, "HEAVY_S", 0.0)
    left = []
    run_loop = Mapper.run
    monkeypatch.setattr(Mapper, "run", lambda mapper: left.append(1) or run_loop(mapper))
    ended = run(maps.matches("ab"), reducers.count, split_of(tmp_path / "a"))
    assert (ended.results, left) == ([("ab", 9)], [1])
