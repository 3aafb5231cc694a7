"""The OOM guard kills workers before their container runs out of memory."""

from __future__ import annotations

import io
import itertools
import math
import os
import signal
import subprocess
import sys
from collections.abc import Callable, Collection, Iterator
from copy import copy
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce.system.machine import CgroupMemory, MemoryHeadroom
from map_reduce.workers import oom_guard
from map_reduce.workers.oom_guard import (
    LargestWorker,
    OomGuard,
    ProcessorPinning,
    find_largest_worker,
    oom_score_of_workers,
)

MIB = 1 << 20
LIMIT = 2048 * MIB


class Worker:
    """A simulated worker that allocates memory up to ``most_bytes``."""

    def __init__(self, pid: int, most_bytes: float = math.inf) -> None:
        self.pid = pid
        self.oom_kill: tuple[int, ...] = ()
        self.used_bytes = 0.0
        self.most_bytes = most_bytes
        self.ends_s = math.inf
        self.is_stopped = False

    def kill_for_memory(self, used_mb: int, limit_mb: int) -> None:
        self.oom_kill = used_mb, limit_mb

    def signal(self, number: int) -> None:
        self.is_stopped = number == signal.SIGSTOP


class Crowd(CgroupMemory, ProcessorPinning):
    """Simulates a container of workers on a busy machine. Killed workers are replaced.

    The guard's checks are delayed by ``late_s``, unless the workers are pinned to its CPU.
    """

    def __init__(self, workers: int, limit_mb: int, gib_per_s: float, late_s: float) -> None:
        super().__init__(groups=Path("/nowhere"))
        self.is_shared = False
        self.numbers = itertools.count(1)
        self.workers = [Worker(next(self.numbers)) for _ in range(workers)]
        self.limit_bytes, self.late_s, self.now_s = limit_mb * MIB, late_s, 1.0
        self.bytes_per_s = gib_per_s * 2**30
        self.other_bytes = 0
        self.least_left_mb = math.inf

    @property
    def ended(self) -> int:
        return next(copy(self.numbers)) - 1 - len(self.workers)

    def measure_headroom(self) -> MemoryHeadroom:
        used = sum(worker.used_bytes for worker in self.workers) + self.other_bytes
        return MemoryHeadroom(int(self.limit_bytes - used), self.limit_bytes)

    def find_largest(self, workers: Collection[int], processes: Collection[int]) -> LargestWorker:
        most = max((worker for worker in self.workers if worker.pid in workers), key=_use)
        return LargestWorker(most.pid, int(most.used_bytes), sum(map(_use, self.workers)))

    def pin(self, workers: Collection[int], processes: Collection[int]) -> None:
        self.is_shared = True

    def unpin(self, workers: Collection[int], processes: Collection[int]) -> None:
        self.is_shared = False

    def live(self, seconds: float) -> Crowd:
        guard = OomGuard(self, lambda: self.now_s, self.find_largest, self)
        while self.now_s < 1.0 + seconds:
            guard.check(self.workers)
            assert guard.wait_s is not None
            self._pass(guard.wait_s + (SLICE_S if self.is_shared else self.late_s))
            self.least_left_mb = min(self.least_left_mb, self.measure_headroom().left_bytes / MIB)
        return self

    def _pass(self, seconds: float) -> None:
        self.now_s += seconds
        running = [one for one in self.workers if not (one.oom_kill or one.is_stopped)]
        for worker in running:
            speed = min(2**30, self.bytes_per_s) if self.is_shared else self.bytes_per_s
            filled = seconds * speed / len(running)
            worker.used_bytes = min(worker.most_bytes, worker.used_bytes + filled)
        for place, worker in enumerate(self.workers):
            if worker.oom_kill and worker.ends_s == math.inf:
                worker.ends_s = self.now_s + 0.03
            if self.now_s >= worker.ends_s:
                self.workers[place] = Worker(next(self.numbers))


SLICE_S = 0.004
"""The scheduler time slice: how long another process can occupy a shared CPU."""


def _use(worker: Worker) -> int:
    return int(worker.used_bytes)


@pytest.mark.parametrize(
    ("workers", "limit_mb", "gib_per_s", "late_s"),
    [
        *[(1, 2048, speed, 0.002) for speed in (0.01, 0.1, 1, 4, 8)],
        *[(1, 384, 1, 0.03), (4, 384, 2, 0.02), (16, 384, 2, 0.02), (8, 2048, 4, 0.1)],
        *[(24, 512, 0.1, 0.5), (64, 16384, 8, 0.1)],
    ],
)
def test_workers_are_killed_before_memory_runs_out_at_any_allocation_rate(
    workers: int, limit_mb: int, gib_per_s: float, late_s: float
) -> None:
    crowd = Crowd(workers, limit_mb, gib_per_s, late_s).live(
        6 * limit_mb / 1024 / min(1, gib_per_s)
    )
    assert crowd.least_left_mb > 0
    assert crowd.ended >= 3


def test_workers_just_below_memory_limit_keep_running() -> None:
    crowd = Crowd(4, 2048, 1, 0.002)
    for worker in crowd.workers:
        worker.most_bytes = 0.23 * LIMIT
    crowd.live(10)
    assert crowd.ended == 0
    assert sum(map(_use, crowd.workers)) > 0.91 * LIMIT
    assert not any(worker.is_stopped for worker in crowd.workers)
    assert not crowd.is_shared


def test_worker_is_not_killed_for_memory_used_by_other_processes() -> None:
    crowd = Crowd(1, 2048, 1, 0.002)
    crowd.workers[0].most_bytes = 20 * MIB
    crowd.other_bytes = LIMIT - 21 * MIB
    assert crowd.live(5).ended == 0
    assert not crowd.workers[0].is_stopped


def test_paused_workers_resume_one_at_a_time() -> None:
    crowd = Crowd(4, 512, 0, 0)
    crowd.other_bytes = 350 * MIB
    oom_kill, *others = crowd.workers
    oom_kill.used_bytes = 150 * MIB
    guard = OomGuard(crowd, lambda: crowd.now_s, crowd.find_largest, crowd)
    waiting = []
    for _ in range(5):
        guard.check(crowd.workers)
        waiting.append(sum(worker.is_stopped for worker in others))
        if oom_kill.oom_kill:
            crowd.workers = others
            crowd.now_s += 0.01
    assert waiting == [3, 2, 1, 0, 0]


def test_guard_is_inactive_without_memory_limit(tmp_path: Path) -> None:
    guard = OomGuard(CgroupMemory(tmp_path))
    worker = Worker(7)
    guard.check([worker])
    assert guard.wait_s is None
    assert not guard.is_short
    assert not worker.is_stopped


class Readings:
    """Feeds a guard with given memory readings. The worker with the lowest pid is the largest."""

    def __init__(self, limit_mb=2048, filled_bytes=LIMIT):
        self.now_s, self.limit_bytes = 100.0, limit_mb * MIB
        self.workers = [Worker(pid) for pid in (1, 2, 3)]
        self.system = system = mock.Mock()
        self.guard = OomGuard(
            system,
            lambda: self.now_s,
            lambda pids, _: LargestWorker(min(pids), 70 * MIB, filled_bytes),
            system,
        )

    def check(self, left_mb, after_s=None):
        self.now_s += self.guard.wait_s if after_s is None else after_s
        headroom = MemoryHeadroom(int(left_mb * MIB), self.limit_bytes)
        self.system.measure_headroom.return_value = headroom
        self.guard.check(self.workers)
        return [
            "killed" if worker.oom_kill else "paused" if worker.is_stopped else "running"
            for worker in self.workers
        ]


RUNNING, KILLED = ["running"] * 3, ["killed", "paused", "paused"]


def test_first_reading_determines_pinning_kill_and_next_check():
    for limit_mb, left_mb, is_short, states, wait_s in [
        (65536, 16384, False, RUNNING, 0.5),
        (2048, 128, False, RUNNING, 128 / 16384),
        (2048, 127, True, RUNNING, 127 / 4096),
        (2048, 64, True, RUNNING, 64 / 4096),
        (2048, 63, True, KILLED, 63 / 4096),
        (512, 64, False, RUNNING, 64 / 16384),
        (512, 32, True, RUNNING, 32 / 4096),
        (512, 1, True, KILLED, 0.001),
        (128, 41, False, RUNNING, 41 / 16384),
        (128, 40, True, RUNNING, 40 / 4096),
    ]:
        readings = Readings(limit_mb)
        assert readings.check(left_mb) == states
        assert (readings.guard.is_short, readings.guard.wait_s) == (is_short, wait_s)
        assert readings.system.pin.call_count == is_short
        assert readings.workers[0].oom_kill == ((70, limit_mb) if states == KILLED else ())


def test_kill_requires_workers_to_have_filled_the_low_memory_threshold():
    assert Readings(filled_bytes=128 * MIB).check(1) == KILLED
    readings = Readings(filled_bytes=128 * MIB - 1)
    assert (readings.check(1), readings.guard.wait_s) == (RUNNING, 0.5)


def test_worker_is_killed_if_memory_would_run_out_before_next_check():
    # The check is 0.04 s late, so a third of the latest growth is expected before the next one.
    for left_mb, states in [(460, RUNNING), (440, KILLED)]:
        readings = Readings()
        readings.check(0.11 * 16384)
        assert readings.check(left_mb, after_s=0.15) == states


def test_workers_are_unpinned_one_second_after_the_last_shortage():
    readings = Readings(65536)
    readings.check(100)
    readings.check(100)
    for after_s, is_short in [(0.49, True), (0.49, True), (0.03, False)]:
        readings.check(60000, after_s)
        assert readings.guard.is_short == is_short
    assert (readings.system.pin.call_count, readings.system.unpin.call_count) == (1, 1)


def test_lateness_raises_the_shortage_threshold_and_halves_in_five_seconds():
    for left_mb, is_short in [(2080, True), (2100, False)]:
        readings = Readings(65536)
        readings.check(60000)
        readings.check(60000, after_s=1.5)
        for _ in range(9):
            readings.check(60000)
        readings.check(left_mb)
        assert readings.guard.is_short == is_short


def test_time_without_running_workers_does_not_count_as_lateness():
    readings = Readings()
    readings.check(2000)
    readings.guard.check([Worker(0)])
    assert readings.check(200, after_s=60) == RUNNING
    assert not readings.guard.is_short


def test_workers_stay_paused_for_at_most_one_second_after_a_kill():
    readings = Readings()
    assert readings.check(1) == KILLED
    readings.workers.append(Worker(4))
    assert readings.check(1, after_s=0.75) == [*KILLED, "paused"]
    assert readings.check(100, after_s=0.25) == ["killed", "running", "paused", "paused"]
    assert readings.guard.wait_s == 0.01
    assert readings.check(60000, after_s=1) == ["killed", *RUNNING]
    assert readings.guard.wait_s == 0.5


@pytest.fixture
def system(monkeypatch):
    """Fake processes with two threads each. A group has ten pids, and process 99 has exited."""
    cpus = {thread: {0, 1, 2} for thread in (0, 10, 110, 11, 111, 20, 120)}

    def getpgid(pid):
        if pid == 99:
            raise ProcessLookupError
        return pid - pid % 10

    fake = SimpleNamespace(
        cpus=cpus,
        getpid=lambda: 4,
        getpgid=getpgid,
        listdir=lambda path: [pid := path.split("/")[2], f"1{pid}"],
        sched_getaffinity=cpus.__getitem__,
        sched_setaffinity=cpus.__setitem__,
    )
    monkeypatch.setattr(oom_guard, "os", fake)
    return fake


def test_pinning_covers_all_threads_of_workers_and_restores_their_affinity(system):
    system.cpus[111] = {2}
    before, pinning = dict(system.cpus), ProcessorPinning()
    pinning.unpin([10], [11])
    assert system.cpus == before
    pinning.pin([10], [11, 20, 99])
    assert system.cpus == before | {thread: {1} for thread in (0, 10, 110, 11, 111)}
    pinning.unpin([10], [11, 12, 20, 99])
    assert system.cpus == before | {12: {0, 1, 2}, 112: {0, 1, 2}}
    # A new thread with a reused id must not get the old thread's affinity.
    pinning.pin([10], [])
    pinning.unpin([10], [11])
    assert system.cpus[111] == {0, 1, 2}


def test_largest_group_is_selected_unless_another_node_has_a_larger_worker(system, monkeypatch):
    def open_score(path, mode):
        if (score := {"50": b"0", "60": b"700"}.get(path.split("/")[2])) is None:
            raise FileNotFoundError
        return io.BytesIO(score)

    used = {10: 30, 11: 40, 20: 60, 30: 5, 40: 90, 50: 80, 60: 75, 99: 500}
    monkeypatch.setattr(oom_guard, "read_process_memory", used.get)
    monkeypatch.setattr(oom_guard, "oom_score_of_workers", lambda: 700)
    monkeypatch.setattr(oom_guard, "open", open_score, raising=False)
    assert find_largest_worker([10, 20, 30], [10, 11, 40, 50, 99], 8) == (10, 70, 62 + 52)
    assert find_largest_worker([10, 20, 30], used, 8) == (0, 0, 0)


HOLD = """
import sys
held = b"x" * (int(sys.argv[1]) << 20)
if sys.argv[2] == "worker":
    open("/proc/self/oom_score_adj", "w").write(sys.argv[3])
print(flush=True)
input()
"""

Start = Callable[..., int]


@pytest.fixture
def start() -> Iterator[Start]:
    """A factory for processes that hold ``size_mb`` MiB, in a new or given process group."""
    started = []

    def start(size_mb: int, kind: str = "worker", group: int = 0) -> int:
        process = subprocess.Popen(
            [sys.executable, "-c", HOLD, str(size_mb), kind, str(oom_score_of_workers())],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            preexec_fn=partial(os.setpgid, 0, group),
        )
        started.append(process)
        assert process.stdout is not None
        process.stdout.readline()
        return process.pid

    yield start
    for process in started:
        process.communicate(b"\n")


@pytest.mark.long
def test_largest_worker_is_determined_including_its_children(start: Start) -> None:
    script, small, large = start(90, "script"), start(1), start(30)
    assert find_largest_worker([small, large], [script, small, large]).pid == large
    child = start(60, "script", group=small)
    found = find_largest_worker([small, large], [script, small, large, child])
    assert found.pid == small
    assert 61 * MIB < found.used_bytes < 130 * MIB
    assert found.filled_bytes > found.used_bytes - 32 * MIB, "the large one counts too"
    assert find_largest_worker([large], [script, small, large, child]) == LargestWorker(), (
        "another node's to end"
    )


@pytest.mark.long
def test_workers_and_their_children_are_pinned_to_one_cpu_and_restored(start: Start) -> None:
    usual = os.sched_getaffinity(0)
    worker, other = start(1), start(1, "script")
    child = start(1, "script", group=worker)
    if len(usual) > 1:
        # Simulate user code that has set its own CPU affinity.
        os.sched_setaffinity(child, {min(usual)})
    before = [os.sched_getaffinity(pid) for pid in (worker, child)]
    processor = ProcessorPinning()
    processor.pin([worker], [worker, other, child])
    try:
        mine = os.sched_getaffinity(0)
        assert len(mine) == 1
        assert os.sched_getaffinity(worker) == os.sched_getaffinity(child) == mine
        assert os.sched_getaffinity(other) == usual
    finally:
        processor.unpin([worker], [worker, other, child])
    assert os.sched_getaffinity(0) == usual
    assert [os.sched_getaffinity(pid) for pid in (worker, child)] == before


SCORES = """
from map_reduce.system.machine import raise_oom_score
path = "/proc/self/oom_score_adj"
with open(path, "w") as file:
    file.write("900")
raise_oom_score()
with open(path) as file:
    print(file.read(), end="")
"""


def test_worker_oom_score_is_1000_under_kubernetes() -> None:
    output_text = subprocess.run(
        [sys.executable, "-c", SCORES], capture_output=True, text=True
    ).stdout
    assert int(output_text) == 1000
