"""A job that stops at a chosen point, reports it, and continues when it is allowed to.

Its functions reach named points. There they leave a mark, a file in a folder that all processes of
this machine see, and wait until the point's gate, another file, is open. So a program that watches
the folder knows where the job is, and can inject a fault at that moment.

    map   ── "map": the first record of each task except the first few
          ── "last map": the last record of all
    reduce ── "reduce": half of the keys
    pickling a result in its worker ── "commit"
    unpickling a result in the client ── "fetch"
    reading the input in the client ── "submit"
    asking nodes to fetch the input from each other (``kill_matrix_runner.py``) ── "relay"
"""

from __future__ import annotations

import hashlib
import os
import random
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple

import psutil

POINTS = ("submit", "relay", "map", "last map", "reduce", "commit", "fetch")

ITEMS = 320
ITEMS_PER_TASK = 16
ITEM_BYTES = 4000
FREE_TASKS = 6
KEYS = 40
PAIRS_PER_ITEM = 8
RESULT_BYTES = 20_000
POLL_S = 0.003
GATE_S_MAX = 240.0


class Mark(NamedTuple):
    """The worker process that reached a point, and its node."""

    pid: int
    node_pid: int


class PausePoints:
    """The marks and gates of one job; pickled with its functions.

    Args:
        stop_at: the point where the job waits; it passes all others.
        client_pid: the process whose unpickling counts.
    """

    def __init__(self, folder: Path, stop_at: str, client_pid: int) -> None:
        self.folder = str(folder)
        self.stop_at = stop_at
        self.client_pid = client_pid

    def reach(self, point: str) -> None:
        """Leave a mark and wait, if the job stops at this point."""
        if point != self.stop_at or os.path.exists(self._gate):
            return
        Path(self.folder, f"at-{os.getpid()}-{os.getppid()}").touch()
        until_s = time.monotonic() + GATE_S_MAX
        while not os.path.exists(self._gate):
            if time.monotonic() > until_s:
                raise TimeoutError(f"the gate of {point} was not opened")
            time.sleep(POLL_S)

    @property
    def _gate(self) -> str:
        return f"{self.folder}/open"

    def open(self) -> None:
        """Let all processes continue."""
        Path(self._gate).touch()

    def marks(self) -> list[Mark]:
        """Return the processes that have reached the point."""
        names = [name for name in os.listdir(self.folder) if name.startswith("at-")]
        pairs = [map(int, name.split("-")[1:]) for name in sorted(names)]
        return [Mark(pid, _node_of(parent)) for pid, parent in pairs]


def _node_of(parent: int) -> int:
    """Return the node of a worker process with this parent, which is the node or its template
    process."""
    try:
        process = psutil.Process(parent)
        is_template = any("forkserver" in word for word in process.cmdline())
        return process.ppid() if is_template else parent
    except psutil.Error:
        return parent


class Result:
    """A result of reduce: some bytes that depend on all values and their order."""

    def __init__(self, text: str, points: PausePoints) -> None:
        self.text = text
        self._points = points

    def __getstate__(self) -> dict[str, Any]:
        self._points.reach("commit")
        return self.__dict__.copy()

    def __setstate__(self, state: dict[str, Any]) -> None:
        self.__dict__.update(state)
        if os.getpid() == self._points.client_pid:
            self._points.reach("fetch")


def items() -> list[str]:
    """Return the input, which is always the same."""
    draw = random.Random(1)
    return [draw.randbytes(ITEM_BYTES // 2).hex() for _ in range(ITEMS)]


class Input:
    """The same input with unknown length; reading it stops in the middle."""

    def __init__(self, points: PausePoints) -> None:
        self._points = points

    def __iter__(self) -> Iterator[str]:
        for number, item in enumerate(items()):
            if number == ITEMS // 3:
                self._points.reach("submit")
            yield item


def functions(points: PausePoints) -> tuple[Callable[..., Any], Callable[..., Any]]:
    """Return the map and the reduce function of the job."""

    def map_item(number: int, item: str) -> Iterator[tuple[str, str]]:
        if number % ITEMS_PER_TASK == 0 and number >= FREE_TASKS * ITEMS_PER_TASK:
            points.reach("map")
        for pair in range(PAIRS_PER_ITEM):
            yield f"key {(number * 7 + pair) % KEYS}", f"{number}:{pair}:{item}"
        if number == ITEMS - 1:
            points.reach("last map")

    def reduce_key(key: str, values: list[str]) -> Result:
        if int(key.split()[1]) % 2:
            points.reach("reduce")
        text = "".join(values)
        digest = hashlib.sha256(text.encode()).hexdigest()
        return Result(digest + text[: RESULT_BYTES - len(digest)], points)

    return map_item, reduce_key


def texts(results: dict[str, Result]) -> dict[str, str]:
    """Return the results in a form that can be compared."""
    return {key: result.text for key, result in results.items()}
