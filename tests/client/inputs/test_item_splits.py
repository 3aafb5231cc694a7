"""Chunks contain every item, grow with the input, and respect the size limits."""

import itertools
import pickle

import pytest
from hypothesis import given
from hypothesis import strategies as st

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.items import chunking
from map_reduce.client.inputs.items.chunking import chunk_sizes, item_chunks
from map_reduce.errors import InputTypeError


def read_records(chunks):
    """Yield the (key, value) records that a worker would read from the chunks."""
    for chunk in chunks:
        loaded = pickle.loads(chunk.data)
        assert len(loaded) == chunk.count
        yield from loaded if chunk.keyed else enumerate(loaded, chunk.first_index)


@pytest.mark.long
@given(
    data=st.lists(st.one_of(st.text(), st.integers(), st.binary(max_size=200))),
    slots=st.integers(1, 9),
    per_chunk=st.integers(1, 20),
    known=st.booleans(),
    bytes_max=st.sampled_from([50, 300, 64 << 20]),
)
def test_chunks_contain_every_item_once_in_order(data, slots, per_chunk, known, bytes_max):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(chunking, "CHUNK_BYTES_MAX", bytes_max)
        patch.setattr(chunking, "CHUNK_BYTES_TARGET", bytes_max // 2)
        chunks = list(item_chunks(describe_input(data if known else iter(data)), slots, per_chunk))
    assert list(read_records(chunks)) == list(enumerate(data))
    assert all(len(chunk.data) <= bytes_max or chunk.count == 1 for chunk in chunks)
    if bytes_max == 64 << 20:
        assert all(chunk.count >= per_chunk for chunk in chunks[:-1])


@given(st.dictionaries(st.one_of(st.text(), st.integers()), st.integers()))
def test_chunks_of_mapping_contain_its_key_value_pairs(mapping):
    chunks = list(item_chunks(describe_input(mapping), 2, 3))
    assert list(read_records(chunks)) == list(mapping.items())


def counts(data, slots=2, per_chunk=16):
    return [chunk.count for chunk in item_chunks(describe_input(data), slots, per_chunk)]


def large_items(count):
    return [f"{number:01000}" for number in range(count)]


def test_an_empty_input_has_no_chunk():
    assert counts([]) == counts(iter([])) == counts({}) == []


def test_a_tiny_input_is_one_chunk():
    assert counts(range(3)) == [3]
    assert counts(iter(range(16))) == [16]
    assert counts(range(31)) == [31]


def test_a_few_small_items_are_one_chunk():
    for known in (list, iter):
        assert counts(known(range(128))) == [128]
        assert counts(known(large_items(33)))[0] < 33
    assert counts(dict.fromkeys(range(100), "")) == [100]
    assert counts(range(8), per_chunk=1) == [8]


def test_chunk_sizes_depend_on_input_length_and_slot_count():
    assert counts(range(900)) == [120] * 6 + [60, 60, 30, 30]
    assert len(counts(range(16_000), slots=64)) == 5 * 64
    assert counts(range(800), slots=1) == [200] * 4
    assert counts(range(400)) == [50] * 8, "the last ones would be too short"
    assert counts(large_items(33)) == [17, 16]
    assert counts(range(129)) == [17] * 7 + [10]
    assert len(counts(range(1000), slots=5)) == 20


def test_unsized_input_gets_growing_chunks():
    assert counts(iter(large_items(100))) == [16, 32, 52]
    assert counts(iter(range(1000))) == [128, 256, 512, 104]


def test_chunks_of_large_items_respect_byte_limits(monkeypatch):
    monkeypatch.setattr(chunking, "CHUNK_BYTES_TARGET", 1_000)
    monkeypatch.setattr(chunking, "CHUNK_BYTES_MAX", 10_000)
    data = [f"{n:0100}" for n in range(5_000)]
    for source in (data, iter(data)):
        chunks = list(item_chunks(describe_input(source), 1, 2))
        settled = chunks[len(chunks) // 2 : -1]
        assert {chunk.count for chunk in settled} <= {8, 9, 10}
        assert max(len(chunk.data) for chunk in chunks) <= 10_000


def test_iterable_with_wrong_len_loses_no_items():
    class Liar:
        def __len__(self):
            return 20

        def __iter__(self):
            return iter(range(100))

    chunks = item_chunks(describe_input(Liar()), 2, 16)
    assert [item for _, item in read_records(chunks)] == list(range(100))


def test_iterator_is_consumed_only_for_requested_chunks():
    source = itertools.count()
    chunks = item_chunks(describe_input(source), 2, 16)
    consumed = next(chunks).count + next(chunks).count
    assert next(source) == consumed


def test_exception_from_iterable_propagates():
    def broken():
        yield 1
        raise ZeroDivisionError("mine")

    with pytest.raises(ZeroDivisionError, match="mine"):
        list(item_chunks(describe_input(broken()), 2))


def test_error_names_unpicklable_item():
    data = [*range(40), iter_forever(), 41]
    with pytest.raises(
        InputTypeError, match=r"^item 40 cannot be sent to workers: it is a generator"
    ):
        list(item_chunks(describe_input(data), 2, 16))
    with pytest.raises(
        InputTypeError, match=r"^the value of key 'k' cannot be sent to workers: it has"
    ):
        list(item_chunks(describe_input({"j": 1, "k": [iter_forever()]}), 2))


def iter_forever():
    yield 1


@pytest.mark.parametrize(
    ("length", "slots", "chunks"),
    [
        (200_000, 5, 25),
        (200_000, 10, 50),
        (200_000, 30, 30),
        (200_000, 300, 300),
        (2_000_000, 30, 150),
        (6_000, 30, 120),
    ],
)
def test_number_of_chunks_depends_on_input_length_and_slot_count(length, slots, chunks):
    sizes = chunk_sizes(length, slots, items_per_chunk=16)
    assert len(sizes) == chunks
    assert sum(sizes[:-1]) < length <= sum(sizes)
