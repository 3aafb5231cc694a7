"""Skipping a serialization pass must not change an order that depends on stored sizes."""

import pytest

from map_reduce import Options, ServerInterface
from map_reduce.execution.pipeline import program
from map_reduce.scheduling.jobs import stages

pytestmark = pytest.mark.long


def read_rows(server):
    numbers = server.read(range(1000), options=Options(divide_by_time=True))
    return numbers.map(lambda n: {"id": n, "a column with a long name": [n]})


def group_sorted_rows(server):
    return read_rows(server).sort("id").group_by("id").collect()


def measure_stored_rows(server):
    """Return the size by which a later job chooses the side of a join to broadcast."""
    stored = read_rows(server).sort("id").start().as_source()
    return sum(map(stages.get_split_bytes, stored.splits))


@pytest.mark.parametrize("run", [group_sorted_rows, measure_stored_rows])
def test_result_is_the_same_as_with_all_passes(run, monkeypatch):
    monkeypatch.setattr(stages, "PARTITION_INPUT_BYTES", 2000)
    with ServerInterface("inline", quiet=True, progress=False) as server:
        results = run(server)
        monkeypatch.setattr(program, "shows_sizes", lambda _stages: True)
        assert results == run(server)


@pytest.mark.parametrize(
    ("how", "limit", "size"),
    [("inner", "BROADCAST_BYTES_MAX", 4000), ("outer", "STORED_PARTITION_BYTES", 500)],
)
def test_stored_size_determines_the_order_of_a_join(how, limit, size, monkeypatch):
    def join_keys(server, width):
        rows = server.read([(key, f"{key:{width}}") for key in range(200)])
        return [left[0] for left, _ in rows.join(rows, on=0, how=how).collect()]

    monkeypatch.setattr(stages, limit, size)
    with ServerInterface("inline", quiet=True, progress=False) as server:
        assert join_keys(server, 1) != join_keys(server, 30) == join_keys(server, 30)
