"""Helpers for submitting attempts to worker pools, and inspecting their outcomes and processes."""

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
    """Call the map function pickled in the record, so that one job can run different functions."""
    map, its_item = item
    return pickle.loads(map)(index, its_item)


def functions_of(
    map: Callable[[Any, Any], Any], reduce: Callable[[Any, list[Any]], Any] = the_list
) -> Functions:
    pickled = by_value((map, reduce, None))
    return Functions(pickled, None, hashlib.blake2b(pickled, digest_size=16).digest())


def by_value(functions: Any) -> bytes:
    """Pickle functions by value, so that workers do not need to import this module."""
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
    """Return an order to map ``items``. With the phase "map", the attempt does not reduce.

    With ``together``, the map function is sent inside the records. Such attempts share the same job
    functions, so they can run in the same worker.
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
    """A completion callback that queues the outcomes of attempts."""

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
    """Run a single-task job, and return its results as a dict."""
    return result_of(start(pool, order(map, items, **more)).outcome())


def result_of(outcome: Outcome) -> dict[Any, Any]:
    assert isinstance(outcome, ReduceOutput), outcome
    keys, values = pickle.loads(outcome.part.inline)
    return dict(zip(keys, values, strict=True))


def process_of(pool: WorkerPool) -> int:
    """Return the pid of the worker that runs the default job's ``together=True`` attempts."""

    def tell(index: int, item: Any) -> list[tuple[str, int]]:
        return [("pid", os.getpid())]

    pid: int = run(pool, tell, [0], together=True)["pid"][0]
    return pid


def children_of(node: int | None = None) -> list[psutil.Process]:
    """Return the child processes, except the resource tracker of ``multiprocessing``."""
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
        # The child may have just exited, or be a zombie.
        with contextlib.suppress(psutil.NoSuchProcess):
            is_fork_server = any("forkserver" in word for word in child.cmdline())
            found += child.children() if is_fork_server else [child]
    return found


def fork_server_pid(worker: int) -> int:
    """The process that a worker was forked from."""
    return psutil.Process(worker).ppid()


def kill_idle(pool: ProcessWorkerPool) -> int:
    """Kill the idle worker that :func:`process_of` finds, wait for it, and return its pid."""
    pid = process_of(pool)
    [child] = [child for child in pool._idle._assigned if child.pid == pid]
    psutil.Process(pid).kill()
    eventually(lambda: not child.is_alive())
    return pid


def is_alive(pid: int) -> bool:
    """Return whether a process is running, or is a zombie that we or our fork server must reap."""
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
    """A clock for the pool's slots that tests can advance, so that they need no short timeouts."""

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
        """Advance the clock until the attempt times out, and return its failure.

        One step may not be enough, because an in-flight progress report resets the timeout.
        """
        eventually(lambda: not ends.is_empty or self.advance(pool, TIMEOUT_S))
        return ends.failed()


class Gate:
    """A named pipe that synchronizes a test with user code in another process.

    On Windows it is a regular file, and only the reader blocks.
    """

    def __init__(self, path: Path | str) -> None:
        self.path = str(path)
        if hasattr(os, "mkfifo") and not os.path.exists(self.path):
            os.mkfifo(self.path)

    def wait(self) -> str:
        """Wait until the user code writes to the gate, and return what it wrote."""
        return read_gate(self.path)


def read_gate(path: str) -> str:
    """Wait until the other side has written to the gate."""
    if hasattr(os, "mkfifo"):
        return Path(path).read_text()

    def take() -> bool:
        # Windows raises PermissionError while the writer has the file open.
        with contextlib.suppress(FileNotFoundError, PermissionError):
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
    """Terminate this process as if another program had killed it."""
    os.kill(os.getpid(), getattr(signal, "SIGKILL", 1))


def telling(gate: Gate, then: Callable[[], Any]) -> Callable[[int, Any], Any]:
    """Return a map function that writes its pid to the gate, and then calls ``then``."""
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
    """Run practically forever without releasing the GIL."""
    re.match(r"(a+)+$", "a" * 60 + "b")


def waiting_for_a_child() -> None:
    subprocess.run(SLEEP, check=True)


def descriptors() -> set[str]:
    """The open files of this process."""
    found = set()
    if sys.platform != "linux":
        # Skip the standard streams, which pytest redirects.
        for number in range(3, 256):
            with contextlib.suppress(OSError):
                found.add(f"{number} {os.fstat(number).st_ino}")
        return found
    for entry in os.listdir("/proc/self/fd"):
        # The descriptor that ``listdir`` used is already closed.
        with contextlib.suppress(OSError):
            found.add(f"{entry} {os.readlink(f'/proc/self/fd/{entry}')}")
    return found


def spare_pids(pool: ProcessWorkerPool) -> list[int]:
    """Wait until all spare workers are ready, and return their pids."""
    idle_workers = pool._idle
    eventually(lambda: len(idle_workers._spares) >= idle_workers._spares_wanted)
    eventually(lambda: all(child.is_alive() and child.ready for child in idle_workers._spares))
    return [child.pid for child in idle_workers._spares]


def files_in(scratch: Path) -> list[Path]:
    """Return the files left in the scratch folder.

    On Windows, ignore the files that capture workers' output: they cannot be deleted while open.
    """
    files = [path for path in scratch.rglob("*") if not path.is_dir()]
    return [
        path
        for path in files
        if os.name != "nt" or not re.fullmatch("stdout|[0-9a-f]{16}", path.name)
    ]


@contextlib.contextmanager
def process_pool(scratch: Path, slots: int = 1, **more: Any) -> Iterator[ProcessWorkerPool]:
    """Yield a process pool, and check for leaked resources after closing it."""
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
