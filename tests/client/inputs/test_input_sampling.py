"""A sample contains real records with their original keys, drawn from the whole input."""

import bz2
import gzip
import pickle
import tempfile
from pathlib import Path

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.inputs.files import text_splits
from map_reduce.client.inputs.kinds import RingInput
from map_reduce.client.inputs.sampling import costs
from map_reduce.client.inputs.sampling.costs import sample_inputs
from map_reduce.client.inputs.sampling.key_ranges import sample_for_sorting
from map_reduce.errors import InputTypeError
from map_reduce.files import Files
from map_reduce.messages import InlineItems

SLOTS = 2
PER_CHUNK = 500
PACK = {".txt": bytes, ".gz": gzip.compress, ".bz2": bz2.compress}


def taken_items(sample):
    return [pair for piece in sample.pieces for pair in pickle.loads(piece.data)]


@settings(max_examples=30)
@given(st.integers(0, 5000), st.floats(0.001, 1))
def test_list_sample_has_bounded_size_and_spans_whole_input(count, share):
    sample = sample_inputs(describe_inputs(list(range(0, 3 * count, 3))), share, SLOTS, PER_CHUNK)
    sampled = taken_items(sample)
    assert all(item == 3 * index for index, item in sampled)
    assert len(set(sampled)) == len(sampled), "none twice"
    assert len(sampled) >= min(count, costs.SAMPLE_CHUNK_ITEMS_MIN)
    assert len(sampled) <= max(8 * costs.SAMPLE_CHUNK_ITEMS_MIN, share * count)
    assert len(sampled) * sample.scale == pytest.approx(count)
    if count >= 2000:
        assert max(index for index, _ in sampled) >= count * 7 // 8


def test_mappings_and_sets_can_be_sampled():
    pairs = {f"k{n}": n for n in range(3000)}
    assert set(taken_items(sample_inputs(describe_inputs(pairs), 0.01, 1, 10))) < set(pairs.items())
    whole = sample_inputs(describe_inputs({"a": 1}), 0.01, 1, 10)
    assert (taken_items(whole), whole.scale) == ([("a", 1)], 1.0)
    assert taken_items(sample_inputs(describe_inputs({5, 6}), 1.0, 1, 10)) == [(0, 5), (1, 6)]


def test_iterator_is_rejected_without_being_consumed():
    source = iter(range(10))
    with pytest.raises(InputTypeError, match="iterator"):
        sample_inputs(describe_inputs(source), 1.0, 1, 10)
    assert next(source) == 0


@settings(max_examples=30)
@given(
    lines=st.lists(st.sampled_from(["", "a", "some words", "ä" * 30]), max_size=200),
    ending=st.sampled_from(sorted(PACK)),
    encoding=st.sampled_from(["utf-8", "utf-16"]),
    piece_bytes=st.integers(1, 200),
)
def test_file_sample_contains_whole_lines_with_correct_line_numbers(
    lines, ending, encoding, piece_bytes
):
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        patch.setattr(text_splits, "SPLIT_BYTES_MIN", 50)
        patch.setattr(costs, "SAMPLE_CHUNK_BYTES_MIN", piece_bytes)
        path = Path(folder, f"a{ending}")
        path.write_bytes(PACK[ending]("".join(f"{line}\n" for line in lines).encode(encoding)))
        sample = sample_inputs(
            describe_inputs(Files(str(path), encoding=encoding)), 0.01, 1, PER_CHUNK
        )
        marks = {"utf-8": 0, "utf-16": 2}[encoding] if ending == ".txt" else 0
        assert 0 <= path.stat().st_size - sum(sample.split_bytes) <= marks
        total = 0
        for piece in sample.pieces:
            decoded = piece.data.decode(piece.format.encoding, piece.format.errors).split("\n")
            assert decoded.pop() == ""
            assert decoded == lines[piece.first_line : piece.first_line + len(decoded)]
            assert decoded
            total += len(piece.data)
        assert sample.scale >= 1.0
        if lines and ending == ".txt" and encoding == "utf-8":
            assert total * sample.scale == pytest.approx(path.stat().st_size)


def test_many_small_files_are_sampled_evenly(tmp_path):
    for number in range(80):
        (tmp_path / f"{number:02}").write_text(f"{number}\n" * 50)
    sample = sample_inputs(describe_inputs(str(tmp_path / "*")), 0.1, SLOTS, PER_CHUNK)
    assert [Path(piece.path).name for piece in sample.pieces] == [
        f"{n:02}" for n in range(0, 80, 10)
    ]
    assert len(sample.split_bytes) == 8
    total = sum(path.stat().st_size for path in tmp_path.iterdir())
    assert sum(sample.split_bytes) == total
    assert sum(len(piece.data) for piece in sample.pieces) * sample.scale == pytest.approx(total)


def test_fraction_of_one_samples_whole_input():
    with tempfile.TemporaryDirectory() as folder:
        path = Path(folder, "a")
        path.write_text("one\ntwo\nthree")
        sample = sample_inputs(describe_inputs(path), 1.0, 1, 1)
        assert [piece.data for piece in sample.pieces] == [b"one\ntwo\nthree"]
        assert sample.scale == 1.0


def in_ring(*sizes):
    return RingInput(tuple(InlineItems(b"x" * size, 1, n, False) for n, size in enumerate(sizes)))


@settings(max_examples=30)
@given(st.lists(st.integers(1, 50), max_size=40), st.floats(0.001, 1))
def test_input_stored_in_ring_is_sampled_by_whole_splits(sizes, share):
    source = in_ring(*sizes)
    sample = sample_inputs([source], share, SLOTS, PER_CHUNK)
    assert set(sample.pieces) <= set(source.splits)
    assert len(set(sample.pieces)) == len(sample.pieces) <= 8
    assert len(sample.pieces) >= min(1, len(sizes))
    assert sample.split_bytes == tuple(sizes)
    sampled = sum(len(piece.data) for piece in sample.pieces)
    assert sample.scale * sampled == pytest.approx(sum(sizes))


def test_several_inputs_are_combined_into_one_sample(tmp_path):
    path = tmp_path / "a.txt"
    path.write_text("some words\n" * 10)
    sources = [in_ring(*[100] * 80), *describe_inputs(path)]
    ring, text = (sample_inputs([source], 0.01, SLOTS, PER_CHUNK) for source in sources)
    both = sample_inputs(sources, 0.01, SLOTS, PER_CHUNK)
    assert both.pieces == ring.pieces + text.pieces
    assert both.split_bytes == ring.split_bytes + text.split_bytes
    assert both.scale == pytest.approx((8000 + 110) / (100 + 110)), "in bytes, of all of them"
    assert ring.text in both.text
    assert text.text in both.text


def test_sample_for_sorting_includes_file_names_and_line_numbers(tmp_path):
    path = tmp_path / "a.txt"
    path.write_text("".join(f"line {n}\n" for n in range(10)))
    sample = sample_inputs([in_ring(5), *describe_inputs(path)], 1.0, SLOTS, PER_CHUNK)
    of_ring, of_text = sample_for_sorting([sample])
    assert of_ring == sample.pieces[0]
    lines = [(n, f"line {n}", str(path), n) for n in range(10)]
    assert sorted(pickle.loads(of_text.data)) == lines
