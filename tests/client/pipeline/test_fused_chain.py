"""A task's fused steps run lazily, count their items, and buffer few items between steps."""

import gc
import weakref

import pytest

from map_reduce.counters import Origin, origin, providing_origins
from map_reduce.execution.operations import chunk_size, fusion
from map_reduce.execution.pipeline import placed_items
from map_reduce.execution.seeding.placed import Placed
from map_reduce.execution.step_failures import StepFailure
from map_reduce.plan import plan
from map_reduce.plan.labels import StepLabel

LABEL = StepLabel(1, "a step")


class Image:
    def __init__(self, size):
        self.size = size

    def __sizeof__(self):
        return self.size


def test_each_step_counts_its_output_items():
    chain = fusion.prepend_fixed_batch_step(
        lambda batch: batch[:1], 4, LABEL, fusion.AS_PLACEHOLDERS
    )
    chain = fusion.expand(lambda number: iter([number] * 2), LABEL, chain)
    chain = fusion.transform(abs, LABEL, fusion.select(lambda number: number % 2, LABEL, chain))
    assert len([*chain.many(range(10)), *chain.end()]) == 3
    assert [count.items_out for count in chain.counts] == [10, 5, 10, 3]


def test_chain_consumes_input_lazily():
    items = iter(range(10))
    chain = fusion.select(lambda number: number > 2, LABEL, fusion.AS_VALUES)
    assert (next(chain.many(items)), next(items)) == ((None, 3), 4)


@pytest.mark.parametrize("where", ["alone", "before a sample", "after a batch"])
def test_large_items_from_generator_do_not_accumulate_in_memory(where):
    alive = weakref.WeakSet()

    def frames(_):
        for _ in range(600):
            alive.add(image := Image(1 << 20))
            yield {"image": image}

    if where == "before a sample":
        frames = placed_items.adapt_to_seed_paths(plan.FlatMapPlaced(frames, None), frames)
    chain = fusion.expand(frames, LABEL, fusion.AS_PAIRS)
    if where == "after a batch":
        chain = fusion.prepend_fixed_batch_step(list, 1, LABEL, chain)
    assert max(len(alive) for _ in chain.one(Placed("", 0))) <= 2 * chunk_size.ITEMS_AT_FIRST


def test_origin_is_unavailable_in_batch_step():
    chain = fusion.prepend_fixed_batch_step(
        lambda _: [origin()], 1, LABEL, fusion.AS_PAIRS._replace(many=lambda items: iter([*items]))
    )
    with providing_origins(lambda: Origin("a.txt", 0)), pytest.raises(StepFailure, match="origin"):
        list(chain.one("a line"))


@pytest.mark.long
def test_a_worker_keeps_no_item_of_a_finished_task(read):
    def count_old(_):
        return sum(type(one) is dict and "an old item" in one for one in find_objects())

    def find_objects():
        gc.unfreeze()
        return gc.get_objects()

    assert read({"an old item": [number]} for number in range(50)).map(len).count() == 50
    assert read(range(4)).map(count_old).collect() == [0] * 4


@pytest.mark.long
@pytest.mark.parametrize("how", ["inner", "left", "semi", "anti"])
@pytest.mark.parametrize("on", ["a", ["a", "b"]], ids=["one column", "two columns"])
def test_join_handles_int_float_none_and_nan_keys_consistently(read, how, on):
    keys = [1, 2, 3, None, 1.0, float("nan")]
    lefts = [{"a": keys[at % 6], "b": "x", "at": at} for at in range(24_000)]
    rights = [{"a": key, "b": "x", "n": n} for n, key in enumerate([1, 2, 2, None])]
    wanted = []
    for left in lefts:
        found = [right["n"] for right in rights[:3] if right["a"] == left["a"]]
        if how in ("semi", "anti"):
            found = [None] * (bool(found) is (how == "semi"))
        wanted += [(left["at"], n) for n in found or [None] * (how == "left")]
    merged = {} if how in ("semi", "anti") else {"merge": True}
    joined = read(lefts).join(read(rights), on, how, **merged)
    assert joined.map(lambda row: (row["at"], row.get("n"))).collect() == wanted
