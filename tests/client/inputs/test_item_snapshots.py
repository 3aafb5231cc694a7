"""Items are captured when they are yielded, even if the iterator mutates them later."""

import io
import itertools
import pickle
import threading
import xml.etree.ElementTree as ElementTree
from types import SimpleNamespace

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.items import snapshots
from map_reduce.client.inputs.items.chunking import item_chunks, stable_items
from map_reduce.client.inputs.items.snapshots import restore
from map_reduce.client.inputs.sampling.key_ranges import sample_for_sorting
from map_reduce.client.inputs.sampling.reservoir import with_reservoir
from map_reduce.client.inputs.stable import item_splits
from map_reduce.errors import InputChangedError

COUNT = 100


def filled_again():
    row = []
    for number in range(COUNT):
        row[:] = [number, str(number)]
        yield row


def filled_again_in_pairs():
    values = {}
    for number in range(COUNT):
        values["number"] = number
        yield number, values


def cleared_once_handled():
    lines = []
    for number in range(COUNT):
        lines += [f"{number} a", f"{number} b"]
        yield lines
        lines.clear()


def never_a_difference_at_first():
    row = [0]
    for number in range(COUNT):
        row[0] = number // 32
        yield row


def sweep(**settings):
    for number in range(COUNT):
        settings["level"] = number // 30
        yield number, settings


def large_part_changed_late():
    model = SimpleNamespace(weights=[*range(3000)])
    for number in range(COUNT):
        model.weights[0] = number // 30
        yield number, model, model.weights


def elements_cleared_once_handled():
    text = "".join(f"<page><title>{number}</title></page>" for number in range(COUNT))
    for _, element in ElementTree.iterparse(io.BytesIO(f"<all>{text}</all>".encode())):
        if element.tag == "page":
            yield element
            element.clear()


def pieces_of_a_file():
    file = iter(range(COUNT))
    for first in file:
        yield itertools.chain([first], itertools.islice(file, 6))


class Counting:
    """An iterator that yields itself as every item."""

    def __init__(self):
        self.number = 0

    def __iter__(self):
        return self

    def __next__(self):
        self.number += 1
        if self.number > COUNT:
            raise StopIteration
        return self


class Sized:
    def __len__(self):
        return COUNT

    def __iter__(self):
        return filled_again()


def as_seen(item):
    """Return a snapshot of the item's current value."""
    if isinstance(item, tuple):
        return tuple(map(as_seen, item))
    if isinstance(item, ElementTree.Element):
        return item.findtext("title")
    if hasattr(item, "__next__") and not isinstance(item, Counting):
        return list(item)
    return getattr(item, "number", None) or pickle.loads(pickle.dumps(item))


@pytest.mark.parametrize(
    "items",
    [
        *(filled_again, filled_again_in_pairs, cleared_once_handled, never_a_difference_at_first),
        *(elements_cleared_once_handled, pieces_of_a_file, Counting, Sized),
        *(sweep, large_part_changed_late),
        lambda: itertools.chain(range(40), filled_again(), pieces_of_a_file()),
        lambda: itertools.groupby(range(COUNT), lambda number: number // 7),
    ],
)
def test_items_are_snapshotted_when_yielded(items):
    seen = [as_seen(item) for item in items()]
    for source in (describe_input(items()), with_reservoir(describe_input(items()))):
        chunks = item_chunks(source, 2, 16)
        got = [as_seen(item) for chunk in chunks for item in pickle.loads(chunk.data)]
        assert got == seen


def test_sort_sample_uses_item_snapshots():
    read = with_reservoir(describe_input(cleared_once_handled()))
    for _ in item_chunks(read, 2, 16):
        pass
    [sample] = sample_for_sorting([read])
    assert all(len(value) == 2 for _, value, _, _ in pickle.loads(sample.data))


def list_documents(count):
    return [{"text": f"{number:04}" * 250} for number in range(count)]


@pytest.mark.parametrize(
    ("items", "longest"),
    [
        (lambda: (document for document in list_documents(150) for _ in range(4)), 2),
        (lambda: ((row, "text" * 250) for _ in range(6) for row in filled_again()), 2),
        (lambda: itertools.chain(range(16), [list_documents(1)] * 600), 16),
    ],
)
def test_cached_chunk_boundaries_match_earlier_releases(items, longest, monkeypatch):
    monkeypatch.setattr(item_splits, "CHUNK_BYTES_TARGET", 3000)
    chunks = item_splits.stable_chunks(describe_input(items()), 1)
    assert max(len(pickle.loads(chunk.data)) for chunk in chunks) == longest


def read(*inputs):
    return restore([*stable_items(*inputs)])


def test_objects_that_need_no_snapshot_are_not_copied():
    large = bytearray(snapshots.REPEATED_BYTES_MAX)
    items = [Counting(), object(), [[0]], lambda: 0, ElementTree, (1, large), large, large, large]
    items += [[Counting().__next__], [threading.Lock()]]
    assert [*map(id, read(iter(items)))] == [*map(id, items)]


def test_each_call_has_its_own_copy_of_a_small_repeated_item():
    rows = read(range(5), itertools.repeat([[]]))
    assert rows == [(number, [[]]) for number in range(5)]
    assert len({id(value[0]) for _, value in rows}) == 5


def test_large_object_shared_by_changing_items_is_stored_once(monkeypatch):
    monkeypatch.setattr(snapshots, "COMPARED_BYTES_MAX", 0)
    table = [*range(10_000)]
    marker = object()
    taken = [*stable_items(sweep(table=table, marker=marker))]
    assert sum(len(item.data) for item in taken) < 2 * len(pickle.dumps(table))
    for number, settings in restore(taken)[1:]:
        assert settings["level"] == number // 30
        assert settings["table"] is table
        assert settings["marker"] is marker


def test_undetected_change_of_large_shared_object_fails(monkeypatch):
    monkeypatch.setattr(snapshots, "COMPARED_BYTES_MAX", 0)
    with pytest.raises(InputChangedError, match="share a large SimpleNamespace"):
        read(large_part_changed_late())


@pytest.mark.long
@pytest.mark.parametrize("address", ["embedded", "inline"])
def test_every_api_snapshots_items_when_they_are_yielded(address):
    def level(item, *_):
        return item[1]["level"]

    expected = [*map(level, sweep())]
    cached = {"options": Options(cache=True)}
    with ServerInterface(address, quiet=True) as server:
        for arguments in ({}, {"read_in_thread": True}, cached, {"dedupe": True, "concurrency": 8}):
            assert [*server.map(level, sweep(), range(COUNT), **arguments)] == expected
        with server.executor() as executor:
            assert [*executor.map(level, sweep())] == expected
        levels = server.read(sweep()).map(level)
        assert levels.take(40) == expected[:40]
        assert levels.collect() == expected
        job = server.startup(sweep(), lambda n, item: [(n, level(item))], lambda _, got: max(got))
        assert job.result() == dict(enumerate(expected))
