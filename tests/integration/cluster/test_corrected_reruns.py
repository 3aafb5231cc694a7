"""Rerunning an edited program while its original job is still running without a client."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor

import pytest
from waiting import WAIT_S, eventually

from map_reduce.client.jobs import duplicate_jobs
from map_reduce.client.jobs.submission import equal_job_policy
from map_reduce.testing.cluster import ChaosCluster

# Each test has its own folder, which is part of the functions' fingerprints.
pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore:.*starts over")]

ITEMS = 6
WAITING = "waiting for job"
OBSOLETE = "cannot reuse its remaining work"

FUNCTIONS = """
import os, time
from map_reduce import Options
from map_reduce.execution.files.file_log import paused

def call(name):
    with open(f"{FOLDER}/{name}.calls", "a") as bill:
        bill.write("x")
    # The result must not depend on the gate.
    with paused():
        while not os.path.exists(f"{FOLDER}/{name}.gate"):
            time.sleep(0.02)

def first(item):
    return item if FOLDER else None

def paid(*arguments):
    call("paid")
    return arguments[0]

def wrong(*arguments):
    call("wrong")
    return arguments[0]

def corrected(*arguments):
    return first(arguments[0])

def map_paid(_, pair):
    return [paid(pair)]

PAIRS = [(n, n) for n in range(6)]

def read():
    return server.read(PAIRS, options=Options(cache=True))

def startup(reduce, **limits):
    return server.startup(PAIRS, map_paid, reduce, options=Options(cache=True, **limits))
"""


class Lab:
    """Runs programs in which ``edited`` is first ``wrong`` and then ``corrected``.

    The functions ``paid`` and ``wrong`` block until their gates open.
    """

    def __init__(self, server, folder, threads):
        self.notices = []
        self.names = {"__name__": "cell", "server": server, "FOLDER": str(folder)}
        exec(FUNCTIONS, self.names)
        self._server = server
        self._folder = folder
        self._threads = threads

    def count_calls(self, name):
        bill = self._folder / f"{name}.calls"
        return bill.stat().st_size if bill.exists() else 0

    def open_gate(self, name):
        (self._folder / f"{name}.gate").touch()

    def has_notice(self, text):
        return any(text in notice for notice in self.notices)

    def start(self, program, edited):
        built = eval(program, self.names, {"edited": self.names[edited]})
        return built if program.startswith("startup") else built.start()

    def abandon(self, program, blocked_in):
        job = self.start(program, "wrong")
        eventually(lambda: self.count_calls(blocked_in))
        self._server._session.end_claim(job.id)
        return job

    def rerun(self, program):
        def run():
            with equal_job_policy(wait=True):
                return self.start(program, "corrected").result(WAIT_S)

        return self._threads.submit(run)


@pytest.fixture(scope="module")
def cluster():
    # The original job can block one slot for each item.
    with ChaosCluster(1, slots=ITEMS + 2) as ring:
        yield ring


@pytest.fixture
def lab(cluster, tmp_path, monkeypatch):
    with cluster.server() as server, ThreadPoolExecutor(1) as threads:
        lab = Lab(server, tmp_path, threads)
        monkeypatch.setattr(duplicate_jobs, "print_notice", lab.notices.append)
        yield lab
        lab.open_gate("paid")
        lab.open_gate("wrong")


@pytest.mark.parametrize(
    "program",
    [
        "read().map(paid, retry=2).map(edited, concurrency=1)",
        "read().map(first, retry=2).map(paid, retry=2).map(edited, concurrency=1)",
        "read().map(first, retry=2).count_by().map(paid).map(edited, concurrency=1)",
        "read().map(first, retry=2).reduce_by_key(paid).map(edited, concurrency=1)",
        "read().map(paid, retry=2).map(edited, concurrency=1).join(read(), on=0)",
        "read().map(paid, retry=2).count_by().map(edited)",
        "read().map(paid).reduce_by_key(edited)",
        "read().map(paid).reduce_by_key(edited).count_by().map(first)",
        "startup(edited)",
        "startup(edited, concurrency=2)",
    ],
)
def test_corrected_run_waits_only_for_the_unchanged_step(lab, program):
    original = lab.abandon(program, blocked_in="paid")
    rerun = lab.rerun(program)
    eventually(lambda: lab.has_notice(WAITING))
    lab.open_gate("paid")
    result = rerun.result(WAIT_S)
    assert OBSOLETE in lab.notices[-1]
    assert f"map-reduce cancel {original.id[:6]}" in lab.notices[-1]
    assert not lab.has_notice("old limits")
    lab.open_gate("wrong")
    assert result == original.result(WAIT_S)
    assert lab.count_calls("paid") == ITEMS


@pytest.mark.parametrize(
    "program",
    [
        "read().map(first, retry=2).map(edited, retry=2).map(paid, retry=2)",
        "read().map(first).reduce_by_key(edited).map(paid, retry=2)",
    ],
)
def test_unchanged_calls_after_the_edited_step_are_paid_once(lab, program):
    lab.abandon(program, blocked_in="wrong")
    rerun = lab.rerun(program)
    eventually(lambda: lab.has_notice("a later stage is unchanged"))
    lab.open_gate("wrong")
    lab.open_gate("paid")
    assert len(rerun.result(WAIT_S)) == ITEMS
    assert lab.count_calls("paid") == ITEMS


def test_start_does_not_offer_the_results_of_an_obsolete_job(lab):
    program = "read().map(first, retry=2).map(edited, concurrency=1)"
    lab.abandon(program, blocked_in="wrong")
    assert len(lab.start(program, "corrected").result(WAIT_S)) == ITEMS
    (notice,) = lab.notices
    assert OBSOLETE in notice
