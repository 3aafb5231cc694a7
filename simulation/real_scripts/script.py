"""The program of each test script: ``python NAME.py ADDRESS``, with its plan in ``NAME.json``.

This file is copied and run like a user's script, so it imports nothing from its own package, and
its functions are pickled by value. The script and its calls append these events to ``NAME.log``:

    read      the loop has read an item from its input
    begin     a call has started
    alive     a call is still waiting for the file ``NAME.gate``
    end       a call has finished
    got       the loop has yielded a result; the value is the result's checksum
    memory    the value is the script's peak memory, in bytes
    outcome   the script's loops are over; the value is their outcome

After logging its outcome, the script keeps running until its standard input is closed. This proves
that the nodes release its resources without relying on the exit of the process.
"""

from __future__ import annotations

import ctypes
import gc
import json
import os
import resource
import signal
import socket
import sys
import threading
import time
import zlib
from collections.abc import Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import CallLimitError, JobCancelledError

ALIVE_S = 0.1
"""Interval at which a blocked call logs that it is still running."""

Payload = tuple[int, bytes]
"""An item or a result, as a pair of the item's number and the data."""


@dataclass(frozen=True)
class RealScriptPlan:
    """The workload of one test script, and the faults that are injected into it.

    Attributes:
        path: the common path of the script's files, without a suffix.
        story: the scenario, which is a key of ``plan.STORIES``.
        kind: ``"batches"``, ``"lanes"`` (call streams) or ``"executor"``.
        loops: the number of loops that the script zips.
        concurrency: the concurrency of each loop with call streams, or an executor's
            ``max_workers``.
        quick: the number of initial items that are empty, take no time, and whose calls log
            nothing.
        sizes: pairs of an item size and a result size, in bytes. The remaining items cycle through
            these pairs, using each for ``stretch`` items.
        held: the item of the first loop whose call blocks until the gate file exists.
        opens_gate: whether the script creates the gate file when it receives the result before
            ``held``.
        burst: after each group of this many items, the input blocks until their results are
            consumed.
        body_s: the time that the loop body takes for each result after the quick ones.
        leaves_after: the number of results after which the script breaks out of its loop.
        stopped_s: how long the script stays stopped. In the scenario "asleep", this time starts
            when the nodes have released the script's resources.
        loses_node: whether a node is killed during the script's round.
    """

    path: str
    story: str
    kind: str
    items: int
    loops: int = 1
    concurrency: int | None = None
    calls_max: int | None = None
    call_s: float = 0.0
    quick: int = 0
    sizes: tuple[tuple[int, int], ...] = ((0, 0),)
    stretch: int = 1
    held: int | None = None
    opens_gate: bool = False
    burst: int | None = None
    read_in_thread: bool = False
    body_s: float = 0.0
    leaves_after: int | None = None
    stopped_s: float = 0.0
    loses_node: bool = False

    def file(self, suffix: str) -> Path:
        return Path(f"{self.path}.{suffix}")

    def sizes_of(self, number: int) -> tuple[int, int]:
        """Return the sizes in bytes of this item and of its result."""
        if number < self.quick:
            return 0, 0
        return self.sizes[(number - self.quick) // self.stretch % len(self.sizes)]


def make_item(plan: RealScriptPlan, number: int) -> Payload:
    return number, bytes([number % 251]) * plan.sizes_of(number)[0]


def answer(plan: RealScriptPlan, loop: int, item: Payload) -> Payload:
    """Compute an item's result, which depends on all of the item's data."""
    number, data = item
    digest = zlib.crc32(data, 1000 * number + loop).to_bytes(4, "big")
    return number, digest * (1 + plan.sizes_of(number)[1] // 4)


def _log_event(
    plan: RealScriptPlan, event: str, loop: int = 0, number: int = 0, value: object = 0
) -> None:
    line = f"{event} {loop} {number} {os.getpid()} {threading.get_ident()} {time.monotonic()}"
    with open(f"{plan.path}.log", "ab", buffering=0) as log:
        log.write(f"{line} {value}\n".encode())


def _call(plan: RealScriptPlan, loop: int, item: Payload) -> Payload:
    number = item[0]
    if number >= plan.quick:
        _log_event(plan, "begin", loop, number)
        time.sleep(plan.call_s)
        if (loop, number) == (0, plan.held):
            plan.file("held").touch()
            while not plan.file("gate").exists():
                _log_event(plan, "alive", loop, number)
                time.sleep(ALIVE_S)
        _log_event(plan, "end", loop, number)
    return answer(plan, loop, item)


def _read_items(plan: RealScriptPlan, loop: int, taken: threading.Semaphore) -> Iterator[Payload]:
    for number in range(plan.items):
        if plan.burst and number and number % plan.burst == 0:
            for _ in range(plan.burst):
                taken.acquire()
        if number >= plan.quick:
            _log_event(plan, "read", loop, number)
        yield make_item(plan, number)


def _consume(
    plan: RealScriptPlan, loops: Iterable[Iterable[Payload]], taken: threading.Semaphore
) -> str:
    """Consume the loops' results in lockstep, and return the outcome."""
    for count, row in enumerate(zip(*loops, strict=True), 1):
        for loop, (number, data) in enumerate(row):
            _log_event(plan, "got", loop, number, zlib.crc32(data))
        taken.release()
        if plan.opens_gate and count == plan.held:
            plan.file("gate").touch()
        if count > plan.quick:
            time.sleep(plan.body_s)
        if count == plan.leaves_after or (plan.story == "abandoned" and plan.file("held").exists()):
            return "left"
    return "done"


def _run_maps(server: ServerInterface, plan: RealScriptPlan) -> str:
    taken = threading.Semaphore(0)
    loops = [
        server.map(
            partial(_call, plan, loop),
            _read_items(plan, loop, taken),
            # To abandon its loop, the script must keep receiving results while a call is blocked.
            ordered=plan.story != "abandoned",
            read_in_thread=plan.read_in_thread,
            concurrency=plan.concurrency,
            calls_max=plan.calls_max,
        )
        for loop in range(plan.loops)
    ]
    return _consume(plan, loops, taken)


def _run_executor(server: ServerInterface, plan: RealScriptPlan) -> str:
    call = partial(_call, plan, 0)
    taken = threading.Semaphore(0)
    with server.executor(plan.concurrency) as pool:
        futures = [pool.submit(call, item) for item in _read_items(plan, 0, taken)]
        return _consume(plan, [(future.result() for future in futures)], taken)


def _fall_asleep(*_: object) -> None:
    """Simulate a suspended laptop: drop all connections, and stop until SIGCONT."""
    libc = ctypes.PyDLL(None)
    interval_s = sys.getswitchinterval()
    # Prevent thread switches, so that no other thread can reconnect. Calls through PyDLL do not
    # release the GIL either.
    sys.setswitchinterval(60)
    for each in gc.get_objects():
        if isinstance(each, socket.socket) and each.family == socket.AF_INET:
            libc.shutdown(each.fileno(), socket.SHUT_RDWR)
    libc.kill(os.getpid(), signal.SIGSTOP)
    sys.setswitchinterval(interval_s)


def main() -> None:
    """Run the plan's loops, log their outcome, and wait until standard input is closed."""
    plan = RealScriptPlan(**json.loads(Path(__file__).with_suffix(".json").read_text()))
    signal.signal(signal.SIGUSR1, _fall_asleep)
    with ServerInterface(sys.argv[1], quiet=True) as server:
        try:
            outcome = (_run_executor if plan.kind == "executor" else _run_maps)(server, plan)
        except (CallLimitError, JobCancelledError) as error:
            outcome = type(error).__name__
        peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
        _log_event(plan, "memory", value=peak if sys.platform == "darwin" else peak << 10)
        _log_event(plan, "outcome", value=outcome)
        sys.stdin.read()


if __name__ == "__main__":
    main()
