"""A running task hands fast records over to slots that become idle."""

import os

import pytest
from waiting import take_time

from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.slow

ITEMS = 100_000


@pytest.mark.parametrize("sorts", [False, True], ids=["map task", "reduce task"])
def test_last_running_task_shares_its_work_with_idle_node(sorts, tmp_path):
    def work(number):
        """Slow down the first half of the items, until a second process takes some of them."""
        if number < ITEMS // 2 and number % 100 == 99:
            (tmp_path / str(os.getpid())).touch()
            if len(os.listdir(tmp_path)) == 1:
                take_time(0.012)
        return number

    first = tmp_path.with_suffix(".txt")
    first.write_text("".join(f"{number}\n" for number in range(ITEMS // 2)))
    with ChaosCluster(2, slots=1) as cluster, cluster.server() as server:
        numbers = server.read(first).concat(server.read(range(ITEMS // 2, ITEMS))).map(int)
        if sorts:
            numbers = numbers.sort(lambda number: 0)
        assert numbers.map(work).collect() == [*range(ITEMS)]
    assert len(os.listdir(tmp_path)) > 1
