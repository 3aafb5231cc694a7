"""Joins and sorts keep worker memory low, even if the machine has plenty of memory."""

import pytest

from map_reduce import ServerInterface
from map_reduce.execution.pipeline.program import SHUFFLE_GROWTH_BYTES_MAX
from map_reduce.execution.shuffle.memory import MemoryGauge

ITEM_BYTES = 1 << 16
ITEMS = 3 * SHUFFLE_GROWTH_BYTES_MAX // 2 // ITEM_BYTES


def large_items(_):
    return ({"id": number, "data": bytes(ITEM_BYTES)} for number in range(ITEMS))


@pytest.mark.parametrize("step", ["join", "sort"])
@pytest.mark.slow
def test_a_large_shuffle_spills_with_the_default_options(step):
    with ServerInterface(slots=1, quiet=True) as server:
        items = server.read([0]).flat_map(large_items)
        if step == "join":
            shuffled = items.join(server.read([{"id": 0}]), "id", "outer")
        else:
            shuffled = items.sort("id")
        handle = shuffled.map(len).start()
        assert handle.result() == [2] * ITEMS
        assert handle.report.spilled_bytes > 0


def test_memory_growth_is_measured_from_first_task():
    used = [1000]

    def measure():
        return used[0]

    for used_bytes in (1000, 1090):
        used[0] = used_bytes
        gauge = MemoryGauge(1 << 30, measure, is_short=lambda: False)
        gauge.limit_growth(100)
        assert (gauge.bound_bytes, gauge.is_over()) == (1100, False)
    used[0] = 1300
    assert gauge.is_over()


def test_limit_growth_never_increases_memory_limit():
    gauge = MemoryGauge(500, lambda: 1000)
    gauge.limit_growth(100)
    assert gauge.bound_bytes == 500
