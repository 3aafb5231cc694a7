"""Jobs whose functions modify their process's state, and report the state that they observe."""

from __future__ import annotations

import contextlib
import decimal
import fcntl
import os
import random
import signal
import sys
import tempfile
import textwrap
import threading
import time
import types
from collections.abc import Callable, Iterator, Mapping
from typing import Any, NamedTuple

from waiting import hang

NUMBERS = range(1, 4)
FOLDERS = dict(zip(NUMBERS, ("/", "/usr", "/dev"), strict=True))
SIGNALS = dict(zip(NUMBERS, (signal.SIGUSR1, signal.SIGUSR2, signal.SIGWINCH), strict=True))
FILE_BYTES = 54_321
"""The base size of a file that a job leaves open. Each job adds its number to identify its file."""


class Config:
    rate = 0  # set by the client before submission
    limit = 0  # set by the job's functions


class Job(NamedTuple):
    rate: int
    changes: Mapping[str, int]  # maps keys of CHANGES to values from NUMBERS
    items: int


def _set_time_zone(number: int) -> None:
    os.environ["TZ"] = f"JOB{number}"
    time.tzset()


def _patch_a_module(number: int) -> None:
    textwrap.dedent = lambda text: f"patched by {number}"


def _open_a_file(number: int) -> None:
    descriptor, path = tempfile.mkstemp()
    os.unlink(path)
    os.truncate(descriptor, FILE_BYTES + number)


def _sizes_of_open_files() -> Iterator[int]:
    for descriptor in range(256):
        with contextlib.suppress(OSError):
            yield os.fstat(descriptor).st_size


def _start_a_thread(number: int) -> None:
    name = f"of job {number}"
    threading.Thread(target=hang, name=name, daemon=True).start()


CHANGES: dict[str, tuple[Callable[[int], Any], Callable[[], Any]]] = {
    "class attribute": (
        lambda number: setattr(Config, "limit", number),
        lambda: (Config.limit, Config.rate),
    ),
    "module": (
        lambda number: sys.modules.update(of_a_job=types.ModuleType(str(number))),
        lambda: getattr(sys.modules.get("of_a_job"), "__name__", None),
    ),
    "monkeypatch": (_patch_a_module, lambda: textwrap.dedent("")),
    "import path": (
        lambda number: sys.path.append(f"/of-job-{number}"),
        lambda: {entry for entry in sys.path if entry.startswith("/of-job-")},
    ),
    "decimal context": (
        lambda number: setattr(decimal.getcontext(), "prec", number),
        lambda: decimal.getcontext().prec,
    ),
    "seed": (
        lambda number: random.seed(number),
        lambda: [n for n in NUMBERS if random.getstate() == random.Random(n).getstate()],
    ),
    "recursion limit": (
        lambda number: sys.setrecursionlimit(5000 + number),
        lambda: [number for number in NUMBERS if sys.getrecursionlimit() == 5000 + number],
    ),
    "time zone": (_set_time_zone, lambda: time.timezone),
    "environment": (
        lambda number: os.environ.update(OF_A_JOB=str(number)),
        lambda: os.environ.get("OF_A_JOB"),
    ),
    "folder": (
        lambda number: os.chdir(FOLDERS[number]),
        lambda: [folder for folder in FOLDERS.values() if folder == os.getcwd()],
    ),
    "signal handler": (
        lambda number: signal.signal(SIGNALS[number], signal.SIG_IGN),
        lambda: [name for name in SIGNALS.values() if signal.getsignal(name) == signal.SIG_IGN],
    ),
    "open file": (
        _open_a_file,
        lambda: {size for size in _sizes_of_open_files() if size - FILE_BYTES in NUMBERS},
    ),
    "thread": (
        _start_a_thread,
        lambda: {thread.name for thread in threading.enumerate() if "of job" in thread.name},
    ),
}
"""For each kind of process state, a function that modifies it and a function that reads it."""


def functions_of(changes: Mapping[str, int], gate: str) -> tuple[Any, Any]:
    """Return a job's map and reduce functions. The job blocks while the file ``gate`` is locked."""

    def change_all() -> None:
        for name, number in changes.items():
            CHANGES[name][0](number)

    def map(number: int, item: Any) -> Iterator[tuple[str, str]]:
        with open(gate) as file:
            fcntl.flock(file, fcntl.LOCK_SH)
        change_all()
        return ((name, repr(see())) for name, (_, see) in CHANGES.items())

    def reduce(name: str, seen: list[str]) -> list[str]:
        change_all()
        return sorted({*seen, repr(CHANGES[name][1]())})

    return map, reduce
