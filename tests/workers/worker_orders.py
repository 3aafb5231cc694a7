"""Attempts to give to worker pools, and what to look at afterwards."""

from __future__ import annotations

import contextlib
import hashlib
import os
import pickle
import re
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from queue import SimpleQueue
from typing import Any

import cloudpickle
import psutil
from waiting import eventually

from map_reduce.messages import (
    AttemptId,
    CheckWork,
    Failed,
    Functions,
    InlineItems,
    MapWork,
    Outcome,
    ReduceOutput,
    StartAttempt,
    TaskRules,
    WholeWork,
    Work,
)
from map_reduce.messages.identifiers import Address
from map_reduce.messages.local_files import LocalInput
from map_reduce.workers.interface import Assignment, OutputData, WorkerPool
from map_reduce.workers.launch import LaunchSettings
from map_reduce.workers.pool.pool import ProcessWorkerPool
from map_reduce.workers.pool.spawner import WorkerSpawner

NODE = "127.0.0.1:4711"
WAIT_S = 60.0
TIMEOUT_S = 100.0


def total(key: Any, values: list[Any]) -> Any:
    return sum(values)


def the_list(key: Any, values: list[Any]) -> list[Any]:
    return values


def carry_out(index: int, item: tuple[bytes, Any]) -> Any:
    """A map that does what its records say, so that the attempts of one job can differ."""
    map, its_item = item
    return pickle.loads(map)(index, its_item)


def functions_of(
    map: Callable[[Any, Any], Any], reduce: Callable[[Any, list[Any]], Any] = the_list
) -> Functions:
    pickled = by_value((map, reduce, None))
    return Functions(pickled, None, hashlib.blake2b(pickled, digest_size=16).digest())


def by_value(functions: Any) -> bytes:
    """Pickled as a user's own modules travel; worker processes are not to import this one."""
    here = sys.modules[__name__]
    cloudpickle.register_pickle_by_value(here)
    try:
        pickled: bytes = cloudpickle.dumps(functions)
        return pickled
    finally:
        cloudpickle.unregister_pickle_by_value(here)


def order(
    map: Callable[[Any, Any], Any],
    items: list[Any],
    *,
    reduce: Callable[[Any, list[Any]], Any] = the_list,
    job_id: str = "job",
    phase: str = "whole",
    task: int = 0,
    number: int = 0,
    timeout_s: float = TIMEOUT_S,
    careful: bool = False,
    functions: Functions | None = None,
    together: bool = False,
) -> StartAttempt:
    """An attempt at mapping ``items``; with phase "map" its output is a file.

    ``together``: all attempts of the job that are ordered so have the same functions, whatever
    their ``map``, and so can run in one process.
    """
    if together:
        pickled = by_value(map)
        map, items = carry_out, [(pickled, item) for item in items]
    split = InlineItems(pickle.dumps(items), len(items), 0, False)
    work: Work = WholeWork(split)
    if phase == "map":
        work = MapWork(split, 1)
    elif phase == "check":
        work = CheckWork()
    return StartAttempt(
        attempt=AttemptId(job_id, phase, task, number),
        epoch=1,
        master=Address("127.0.0.1", 4711),
        functions=functions or functions_of(map, reduce),
        work=work,
        rules=TaskRules(timeout_s=timeout_s),
        careful=careful,
    )


class Ends:
    """A callback for submit that keeps what it is called with."""

    def __init__(self) -> None:
        self._ends: SimpleQueue[tuple[Outcome, OutputData]] = SimpleQueue()

    def __call__(self, outcome: Outcome, made: OutputData) -> None:
        self._ends.put((outcome, made))

    def next(self) -> tuple[Outcome, OutputData]:
        return self._ends.get(timeout=WAIT_S)

    def outcome(self) -> Outcome:
        return self.next()[0]

    def failed(self) -> Failed:
        outcome = self.outcome()
        assert isinstance(outcome, Failed), outcome
        return outcome

    @property
    def is_empty(self) -> bool:
        return self._ends.empty()


def start(pool: WorkerPool, wanted: StartAttempt, local: LocalInput | None = None) -> Ends:
    ends = Ends()
    pool.submit(Assignment(wanted, local or LocalInput(), ends))
    return ends


def run(pool: WorkerPool, map: Callable[[Any, Any], Any], items: list[Any], **more: Any) -> Any:
    """The dict that a whole task gives."""
    return result_of(start(pool, order(map, items, **more)).outcome())


def result_of(outcome: Outcome) -> dict[Any, Any]:
    assert isinstance(outcome, ReduceOutput), outcome
    keys, values = pickle.loads(outcome.part.inline)
    return dict(zip(keys, values, strict=True))


def process_of(pool: WorkerPool) -> int:
    """The process that attempts of "job" run in that are ordered to run together."""

    def tell(index: int, item: Any) -> list[tuple[str, int]]:
        return [("pid", os.getpid())]

    pid: int = run(pool, tell, [0], together=True)["pid"][0]
    return pid


def children_of(node: int | None = None) -> list[psutil.Process]:
    """The child processes, without the resource tracker that ``multiprocessing`` keeps for good."""
    found = []
    for child in psutil.Process(node).children():
        with contextlib.suppress(psutil.NoSuchProcess):
            if child.status() == psutil.STATUS_ZOMBIE or "resource_tracker" not in " ".join(
                child.cmdline()
            ):
                found.append(child)
    return found


def workers_of(node: int | None = None) -> list[psutil.Process]:
    """The worker processes of a node (this process by default), without their fork server."""
    found = []
    for child in children_of(node):
        with contextlib.suppress(psutil.NoSuchProcess):  # just ended, or not reaped yet
            is_fork_server = any("forkserver" in word for word in child.cmdline())
            found += child.children() if is_fork_server else [child]
    return found


def fork_server_pid(worker: int) -> int:
    """The process that a worker was forked from."""
    return psutil.Process(worker).ppid()


def kill_idle(pool: ProcessWorkerPool) -> int:
    """Kill the process that :func:`process_of` would tell of next, and wait for its end."""
    pid = process_of(pool)
    [child] = [child for child in pool._idle._assigned if child.pid == pid]
    psutil.Process(pid).kill()
    eventually(lambda: not child.is_alive())
    return pid


def is_alive(pid: int) -> bool:
    """Whether the process lives, or is a zombie of ours or of our fork server; others' zombies are
    init's to reap."""
    try:
        found = psutil.Process(pid)
        if found.status() != psutil.STATUS_ZOMBIE:
            return True
        parent = psutil.Process(found.ppid())
        return os.getpid() in (parent.pid, parent.ppid())
    except psutil.NoSuchProcess:
        return False


def wait_until_gone(*pids: int) -> None:
    eventually(lambda: not any(is_alive(pid) for pid in pids))


class SlotClock:
    """The time of the slots. Tests move it on, so that no time limit has to be short."""

    def __init__(self) -> None:
        self._ahead_s = 0.0

    def monotonic(self) -> float:
        return time.monotonic() + self._ahead_s

    def advance(self, pool: ProcessWorkerPool, seconds: float) -> None:
        with pool._lock:
            self._ahead_s += seconds
            for slot in pool._tasks.slots:
                slot.wake()

    def run_out(self, pool: ProcessWorkerPool, ends: Ends) -> Failed:
        """Move on until an attempt has failed. A report that is under way renews its time."""
        eventually(lambda: not ends.is_empty or self.advance(pool, TIMEOUT_S))
        return ends.failed()


class Gate:
    """A named pipe by which a test and user code in another process wait for each other. On
    Windows it is a file, and only the reader waits."""

    def __init__(self, path: Path | str) -> None:
        self.path = str(path)
        if hasattr(os, "mkfifo") and not os.path.exists(self.path):
            os.mkfifo(self.path)

    def wait(self) -> str:
        """What the user code wrote, once it has (with :func:`pass_gate`)."""
        return read_gate(self.path)


def read_gate(path: str) -> str:
    """Wait until the other side has written to the gate."""
    if hasattr(os, "mkfifo"):
        return Path(path).read_text()

    def take() -> bool:
        with contextlib.suppress(FileNotFoundError, PermissionError):  # the writer has it open
            os.replace(path, f"{path}.read")
            return True
        return False

    eventually(take)
    return Path(f"{path}.read").read_text()


SLEEP = (
    ["sleep", "1000"]
    if os.name == "posix"
    else [sys.executable, "-Sc", "import time; time.sleep(1000)"]
)


def kill_self() -> None:
    """End as if another program had killed this process."""
    os.kill(os.getpid(), getattr(signal, "SIGKILL", 1))


def telling(gate: Gate, then: Callable[[], Any]) -> Callable[[int, Any], Any]:
    """A map that tells its process at the gate, and goes on with ``then``."""
    path = gate.path

    def tell(index: int, item: Any) -> Any:
        with open(path, "w") as file:
            file.write(str(os.getpid()))
        return then()

    return tell


def forever() -> None:
    while True:
        pass


def without_the_lock() -> None:
    """Runs for as good as ever without letting go of the interpreter lock."""
    re.match(r"(a+)+$", "a" * 60 + "b")


def waiting_for_a_child() -> None:
    subprocess.run(SLEEP, check=True)


def descriptors() -> set[str]:
    """The open files of this process."""
    found = set()
    if sys.platform != "linux":
        for number in range(3, 256):  # pytest swaps the first ones
            with contextlib.suppress(OSError):
                found.add(f"{number} {os.fstat(number).st_ino}")
        return found
    for entry in os.listdir("/proc/self/fd"):
        with contextlib.suppress(OSError):  # the listing's own is closed by now
            found.add(f"{entry} {os.readlink(f'/proc/self/fd/{entry}')}")
    return found


def spare_pids(pool: ProcessWorkerPool) -> list[int]:
    """The processes that are ready for the next jobs, once there are as many as are wanted."""
    idle_workers = pool._idle
    eventually(lambda: len(idle_workers._spares) >= idle_workers._spares_wanted)
    eventually(lambda: all(child.is_alive() and child.ready for child in idle_workers._spares))
    return [child.pid for child in idle_workers._spares]


def files_in(scratch: Path) -> list[Path]:
    """What is left there besides the folders of worker processes, which are theirs for life. On
    Windows, so are the files with their output, which keep their names while they are open."""
    files = [path for path in scratch.rglob("*") if not path.is_dir()]
    return [
        path
        for path in files
        if os.name != "nt" or not re.fullmatch("stdout|[0-9a-f]{16}", path.name)
    ]


@contextlib.contextmanager
def process_pool(scratch: Path, slots: int = 1, **more: Any) -> Iterator[ProcessWorkerPool]:
    """A pool; that it leaves nothing is checked at the end."""
    before = descriptors()
    pool_processes = {
        name: more.pop(name) for name in ("tasks_per_worker_max", "warm") if name in more
    }
    in_script = more.pop("in_script", False)
    worker_spawner = WorkerSpawner(
        LaunchSettings(NODE, more.pop("hash_seed", 0), scratch, **more), in_script=in_script
    )
    pool = ProcessWorkerPool(
        slots, worker_spawner, **{"tasks_per_worker_max": 1000, **pool_processes}
    )
    try:
        yield pool
    finally:
        pool.close()
    assert children_of() == []
    left = descriptors() - before
    assert not left, left
    assert [thread for thread in threading.enumerate() if "map-reduce" in thread.name] == []
    assert list(scratch.iterdir()) == []
