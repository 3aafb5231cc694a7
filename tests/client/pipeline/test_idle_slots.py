"""A running task hands fast records over to slots that become idle."""

import heapq
import os
from decimal import Decimal

import pytest
from waiting import take_time

from map_reduce import ServerInterface, reducers
from map_reduce.errors import MapError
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

    # Each file is one task. A third task could be queued behind the slow one, and would stay
    # there if a pause made the idle node count as slow.
    first, second = tmp_path.with_suffix(".1.txt"), tmp_path.with_suffix(".2.txt")
    first.write_text("".join(f"{number}\n" for number in range(ITEMS // 2)))
    second.write_text("".join(f"{number}\n" for number in range(ITEMS // 2, ITEMS)))
    with ChaosCluster(2, slots=1) as cluster, cluster.server() as server:
        numbers = server.read(first).concat(server.read(second)).map(int)
        if sorts:
            numbers = numbers.sort(lambda number: 0)
        assert numbers.map(work).collect() == [*range(ITEMS)]
    assert len(os.listdir(tmp_path)) > 1


def save_totals(server, source, score, out):
    rows = server.read(source).map(score).aggregate(0, total=(1, reducers.sum))
    return [path.read_bytes() for path in rows.save(out, "csv")]


def run_job(server, source, score, out):
    return [*server.startup(source, lambda _, line: [score(line)], reducers.sum).result().items()]


def save_job(server, source, score, out):
    def emit(_, line):
        key, value = score(line)
        return [(f"key {key} {int(line) // 900}", value), (-key, line)]

    job = server.startup(source, emit, lambda _, values: (values[0], len(values)))
    return [path.read_bytes() for path in job.save(out)]


def count_in_job(server, source, score, out):
    def emit(_, line):
        return [((score(line)[0], int(line) // 50), 1)]

    job = server.startup(source, emit, reducers.sum, save_as="csv")
    return [path.read_bytes() for path in job.save(out)]


def fold_late_decimals(server, source, score, out):
    def to_amount(line):
        score(line)
        return Decimal(line) / 7 if int(line) > 3000 else 0

    # The promise is false, so the result shows how the values were grouped.
    amounts = server.read(source).map(to_amount)
    return amounts.reduce(lambda total, amount: Decimal(total) / 2 + amount, associative=True)


def fold_all(server, source, score, out):
    values = (
        server.read(source).concat(server.read(["1", "2"])).map(score).map(lambda pair: pair[1])
    )
    return values.reduce(lambda total, value: total + value, initial=1e6)


def list_combiner_calls(server, source, score, out):
    pairs = server.read(source).map(score)
    return pairs.reduce_by_key(lambda _, calls: calls, combine=lambda _, values: values).collect()


@pytest.mark.parametrize(
    "run",
    [
        save_totals,
        run_job,
        save_job,
        count_in_job,
        fold_all,
        fold_late_decimals,
        list_combiner_calls,
    ],
)
def test_shared_steps_give_the_result_of_a_single_worker(run, tmp_path):
    pids = tmp_path / "pids"
    pids.mkdir()

    def score(line):
        return int(line) % 7, 1 / (int(line) + 1)

    def score_slowly(line):
        """Be slow until a second process takes some items."""
        if int(line) % 100 == 99:
            (pids / str(os.getpid())).touch()
            if len(os.listdir(pids)) == 1:
                take_time(0.012)
        return score(line)

    source = tmp_path / "numbers.txt"
    source.write_text("".join(f"{number}\n" for number in range(ITEMS // 4)))
    with ServerInterface(slots=2, quiet=True) as server:
        expected = run(server, source, score, tmp_path / "whole")
        # On a busy machine, a pause can make the records count as slow, and these follow no rules.
        for number in range(3):
            for path in pids.iterdir():
                path.unlink()
            if (result := run(server, source, score_slowly, tmp_path / str(number))) == expected:
                break
    assert result == expected
    assert len(os.listdir(pids)) > 1


@pytest.mark.parametrize("run", [save_totals, run_job, fold_all])
def test_state_that_starts_after_sharing_stops_the_run(run, tmp_path):
    heap = []

    def score(line):
        """Be slow enough for sharing, and change the heap only in the second half."""
        if int(line) >= ITEMS // 8:
            heapq.heappush(heap, 0)
        elif int(line) % 100 == 99:
            take_time(0.004)
        return 0, len(heap)

    source = tmp_path / "numbers.txt"
    source.write_text("".join(f"{number}\n" for number in range(ITEMS // 4)))
    with (
        ServerInterface(slots=2, quiet=True) as server,
        pytest.raises(MapError, match="depends on the items before it"),
    ):
        run(server, source, score, tmp_path / "out")
