"""The memory limit for the outcomes of calls that run ahead of the map loop."""

from map_reduce.counters import Origin
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.calls.reorder_buffer import BUFFER_BYTES_MAX, ReorderBuffer


def test_full_buffer_admits_calls_again_after_outcomes_are_taken():
    buffer = ReorderBuffer(ahead_from=0)
    for number in (2, 0, 1):
        buffer.put(RecordCall(number, Origin("", number), None, size_bytes=BUFFER_BYTES_MAX // 2))

    assert buffer.take(0).number == 0
    assert not buffer.has_capacity_for(3)

    assert buffer.take(1).number == 1
    assert buffer.has_capacity_for(3)
