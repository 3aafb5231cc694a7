"""Killed nodes with data folders resume their jobs from the task outputs on disk."""

from collections import Counter

import pytest
from waiting import eventually, take_time

from map_reduce import counter
from map_reduce.testing import ChaosCluster
from simulation.real_rings.records import SETTINGS

pytestmark = pytest.mark.long

WAIT_S = 60
ITEMS = list(range(120))
EXPECTED = {key: ITEMS[key::5] for key in range(5)}


def start_until_reduce(server, folder):
    """Start a job and wait until its maps finish. Its reduce tasks wait for the file "open"."""

    def record_call(number, item):
        # Slow down, so that the input is divided among several tasks.
        take_time(0.02)
        counter("mapped").add()
        with open(folder / "calls", "a") as file:
            file.write(f"{item}\n")
        return [(item % 5, item)]

    def collect_when_open(key, values):
        (folder / "held").touch()
        eventually((folder / "open").exists)
        return list(values)

    job = server.startup(ITEMS, record_call, collect_when_open)
    eventually((folder / "held").exists)
    return job


def count_calls(folder):
    return Counter((folder / "calls").read_text().split())


def map_outputs(node):
    return sorted(node.data_folder.glob("-*map*"))


@pytest.mark.slow
def test_only_corrupt_map_outputs_are_recomputed_after_power_failure(tmp_path):
    with (
        ChaosCluster(1, slots=2, keep_data=True, settings=SETTINGS) as ring,
        ring.server() as server,
    ):
        job, node = start_until_reduce(server, tmp_path), ring.nodes[0]
        ring.kill(node)
        before = count_calls(tmp_path)
        short, zeroed, *intact = map_outputs(node)
        assert intact
        short.write_bytes(short.read_bytes()[:-1])
        zeroed.write_bytes(zeroed.read_bytes()[:-8] + bytes(8))
        (tmp_path / "open").touch()
        ring.restart_all()
        assert job.result(timeout_s=WAIT_S) == EXPECTED
        again = count_calls(tmp_path) - before
        assert 0 < again.total() < len(ITEMS)
        assert job.counters == {"mapped": len(ITEMS)}
        assert job.report.repeated >= 3, "two map tasks, and a reduce task"
        assert "at least" in str(job.report)
        attempts = node.data_folder / "attempts"
        eventually(lambda: not map_outputs(node) and not [*attempts.iterdir()])


@pytest.mark.slow
@pytest.mark.real_time("the outputs of a node that returns too late are made again")
def test_job_completes_and_cleans_up_after_all_nodes_restart(tmp_path):
    with ChaosCluster(3, keep_data=True, settings=SETTINGS) as ring, ring.server() as server:
        job = start_until_reduce(server, tmp_path)
        ring.kill(*ring.nodes)
        before = count_calls(tmp_path)
        (tmp_path / "open").touch()
        ring.restart_all()
        assert job.result(timeout_s=WAIT_S) == EXPECTED
        assert (count_calls(tmp_path) - before).total() < len(ITEMS)
        assert job.counters == {"mapped": len(ITEMS)}
        assert job.report.repeated >= 1
        eventually(lambda: not any(map(map_outputs, ring.nodes)))
