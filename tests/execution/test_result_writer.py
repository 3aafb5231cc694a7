"""A reduce task writes its results in parts of limited size."""

from __future__ import annotations

import io
import pickle
import threading

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, results_of
from hypothesis import given, settings
from hypothesis import strategies as st

from map_reduce.errors import ReduceError
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.outputs import result_writer
from map_reduce.execution.outputs.result_writer import (
    INLINE_BYTES_MAX,
    PART_RECORDS_MAX,
    ResultWriter,
)
from map_reduce.execution.shuffle import segments
from map_reduce.execution.shuffle.serialization import PIECE_BYTES, estimate_fitting_count
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import WholeWork
from map_reduce.messages.identifiers import UNCHECKED, digest_of
from map_reduce.messages.local_files import LocalInput


def parts_in(data: bytes) -> list[tuple[list, list]]:
    file, parts = io.BytesIO(data), []
    while file.tell() < len(data):
        parts.append(pickle.load(file))
    return parts


@pytest.mark.long
@settings(max_examples=40, deadline=None)
@given(
    st.lists(st.lists(st.integers(), max_size=20), max_size=6),
    st.integers(1, 9),
    st.integers(0, 300),
)
def test_all_results_are_written_in_order_for_any_batching(monkeypatch_module, batches, most, room):
    monkeypatch_module.setattr(result_writer, "PART_RECORDS_MAX", most)
    monkeypatch_module.setattr(result_writer, "INLINE_BYTES_MAX", room)
    with folder() as here:
        writer = ResultWriter(here / "out")
        for batch in batches:
            writer.keys += batch
            writer.values += [-number for number in batch]
            writer.settle()
        part = writer.finish()
        data = part.inline if part.ref is None else (here / "out").read_bytes()
        if part.ref is not None:
            assert (part.ref.size_bytes, part.ref.digest) == (len(data), digest_of(data))
            assert not part.inline
        else:
            assert len(data) <= max(room, len(pickle.dumps(([], []))))
    expected = [number for batch in batches for number in batch]
    parts = parts_in(data)
    assert [key for keys, _ in parts for key in keys] == expected
    assert [-value for _, values in parts for value in values] == expected
    assert all(len(keys) <= most for keys, _ in parts)
    assert part.records == len(expected)
    assert writer.bytes == len(data)


@pytest.fixture(scope="module")
def monkeypatch_module():
    with pytest.MonkeyPatch.context() as patch:
        yield patch


def test_output_part_size_is_limited_in_bytes():
    values = ["x" * 300_000] * 40 + ["y"] * 40
    lengths, first = [], 0
    while first < len(values):
        count = estimate_fitting_count(values, first, PART_RECORDS_MAX)
        assert count >= 1
        lengths.append(sum(map(len, values[first : first + count])))
        first += count
    assert max(lengths) <= 2 * PIECE_BYTES
    assert len(lengths) < 12


def test_unpicklable_result_in_later_part_is_reported_with_its_key(monkeypatch_module):
    monkeypatch_module.setattr(result_writer, "PART_RECORDS_MAX", 3)
    with folder() as here:
        writer = ResultWriter(here / "out")
        writer.keys += range(10)
        writer.values += [*range(7), threading.Lock(), 8, 9]
        with pytest.raises(UserCodeFailure) as caught:
            writer.finish()
        writer.close()
    assert caught.value.kind is ReduceError
    assert "key 7" in caught.value.where


def test_an_attempt_with_many_results_writes_them_to_a_file():
    functions = LoadedFunctions(
        lambda number, item: [(number, "v" * 10)], lambda key, values: values[0] * 100, None
    )
    with folder() as here:
        outcome, path = attempt(WholeWork(items_split(list(range(2000)))), functions, here / "out")
        assert path is not None
        assert path.stat().st_size > INLINE_BYTES_MAX
        assert results_of(outcome, path) == [(n, "v" * 1000) for n in range(2000)]
        assert [file.name for file in here.iterdir()] == ["out"]


@pytest.mark.parametrize("save_as", ["", "text"])
@pytest.mark.parametrize("digests", [True, False])
def test_result_digest_is_computed_only_on_request(tmp_path, digests, save_as):
    functions = assemble(lambda n, item: [(n, item)], lambda n, items: items, None, save_as=save_as)
    work = WholeWork(items_split([str(number) * 9_000 for number in range(10)]))
    outcome, path = attempt(work, functions, tmp_path / "out", LocalInput(digests=digests))
    assert outcome.part.ref.digest == (digest_of(path.read_bytes()) if digests else UNCHECKED)


def test_long_segment_checksum_is_identical_with_either_library(monkeypatch):
    body = bytes(range(251)) * (segments.FAST_CRC_BYTES_MIN // 200)
    quickly = segments.with_header(1, 2, 3, 4, body)
    monkeypatch.setattr(segments, "FAST_CRC_BYTES_MIN", 2 * len(body))
    assert segments.with_header(1, 2, 3, 4, body) == quickly
