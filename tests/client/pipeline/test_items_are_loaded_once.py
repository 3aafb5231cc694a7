"""Tasks that only route or copy items do not unpickle them."""

import gc

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.execution.pipeline import program
from map_reduce.execution.reduce.batches import MergeContext
from map_reduce.scheduling.jobs import stages
from map_reduce.util.native import compiled

pytestmark = [pytest.mark.long, pytest.mark.skipif(not compiled, reason="needs the C extension")]

COUNT = 3000


class Item:
    """Counts instances in ``__del__``, because pickling hooks would disable the optimization."""

    deleted = 0

    def __init__(self, number, tags=None):
        self.key = number * 7 % COUNT
        self.tags = tags

    def __repr__(self):
        return f"Item({self.key}, {self.tags})"

    def __del__(self):
        Item.deleted += 1


def get_key(item):
    return item.key


def join(how):
    return lambda items, keys: items.join(keys, left_on=get_key, right_on=int, how=how)


# Each pipeline comes with its number of loads per item if every task unpickles its input.
PIPELINES = {
    "sort": (lambda items, _: items.sort(get_key), 3),
    "descending sort": (lambda items, _: items.sort(get_key, reverse=True), 3),
    "sort and map": (lambda items, _: items.sort(get_key).map(repr), 2),
    "inner join": (join("inner"), 4),
    "semi join": (join("semi"), 4),
    "outer join": (join("outer"), 3),
    "group_by": (lambda items, _: items.group_by(lambda item: item.key % 50), 2),
    "rebalance": (lambda items, _: items.rebalance(), 2),
    "persist": (lambda items, _: items.persist(), 2),
}


def run(build, make):
    """Return the text of a pipeline's results, and the rounded number of loads per item."""
    Item.deleted = 0
    with ServerInterface("inline", quiet=True, progress=False) as server:
        numbers = server.read(range(COUNT), options=Options(divide_by_time=True))
        text = repr(build(numbers.map(make), numbers).collect())
    gc.collect()
    return text, round(Item.deleted / COUNT) - 1


@pytest.mark.parametrize("name", PIPELINES)
def test_items_are_loaded_once_and_sets_keep_their_order(name, monkeypatch):
    def make(number):
        # Each pickle round trip reverses this set's iteration order.
        return Item(number, None if number % 100 else {7, 15})

    build, loads = PIPELINES[name]
    monkeypatch.setattr(stages, "BROADCAST_BYTES_MAX", -1)
    # Prevent deferral to the next stage, which would pickle the items one more time.
    monkeypatch.setattr("map_reduce.execution.pipeline.later_steps.CHECK_S", 1000)
    text, loads_with_fragments = run(build, make)
    assert loads_with_fragments == 1
    monkeypatch.setattr(program, "shows_sizes", lambda _stages: True)
    assert run(build, make) == (text, loads)


@pytest.mark.parametrize("groups", [2, 200])
def test_spilled_groups_contain_no_fragments(groups, monkeypatch):
    monkeypatch.setattr(MergeContext, "is_memory_low", lambda *_: True)
    with ServerInterface("inline", quiet=True, progress=False) as server:
        items = server.read(range(COUNT), options=Options(divide_by_time=True)).map(Item)
        results = items.group_by(lambda item: item.key % groups).collect()
    expected = [(key, []) for key in range(groups)]
    for item in map(Item, range(COUNT)):
        expected[item.key % groups][1].append(item)
    assert repr(sorted(results)) == repr(expected)
