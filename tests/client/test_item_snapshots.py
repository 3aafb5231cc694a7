"""An item that an iterator changes after yielding it arrives as it was when it was yielded."""

import io
import itertools
import pickle
import xml.etree.ElementTree as ElementTree

import pytest

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.items import snapshots
from map_reduce.client.inputs.items.chunking import item_chunks, stable_items
from map_reduce.client.inputs.items.snapshots import PROBED_ITEMS
from map_reduce.client.inputs.sampling.key_ranges import sample_for_sorting
from map_reduce.client.inputs.sampling.reservoir import with_reservoir
from map_reduce.errors import InputTypeError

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
        row[0] = number // (2 * PROBED_ITEMS)
        yield row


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
    """Gives itself."""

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
    """What a loop's body would see of an item."""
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
        lambda: itertools.groupby(range(COUNT), lambda number: number // 7),
    ],
)
def test_items_are_what_a_loop_sees(items):
    seen = [as_seen(item) for item in items()]
    for source in (describe_input(items()), with_reservoir(describe_input(items()))):
        chunks = item_chunks(source, 2, 16)
        got = [as_seen(item) for chunk in chunks for item in pickle.loads(chunk.data)]
        assert got == seen


def test_a_sample_for_sorting_is_of_what_items_were():
    read = with_reservoir(describe_input(cleared_once_handled()))
    for _ in item_chunks(read, 2, 16):
        pass
    [sample] = sample_for_sorting([read])
    assert all(len(value) == 2 for _, value, _, _ in pickle.loads(sample.data))


def test_items_that_stay_as_they_are_are_not_copied():
    rows = [[number] for number in range(COUNT)]
    assert all(map(lambda a, b: a is b, stable_items(iter(rows)), rows))
    large = bytearray(snapshots.SHARED_BYTES_MAX)
    yielded = [*stable_items((number, large) for number in range(COUNT))]
    assert all(same is large for _, same in yielded)
    assert all(same is large for same in stable_items(itertools.repeat(large, COUNT)))


def test_a_change_that_comes_late_is_an_error():
    def late():
        yield from ([number] for number in range(PROBED_ITEMS))
        yield from filled_again()

    with pytest.raises(InputTypeError, match=r"changed an item of type list .* yield list\(row\)"):
        list(stable_items(late()))


def test_items_that_do_not_pickle_are_passed_on_unchanged():
    [function] = stable_items(iter([lambda: 0]))
    assert function() == 0
    [lock] = stable_items(iter([ElementTree]))
    assert lock is ElementTree
