"""Tasks that change process state, for test_worker_reuse.py.

This module is kept small, because every worker in those tests imports it.
"""

from __future__ import annotations

import decimal
import json  # noqa: F401  must be loaded before a task clears the import path
import os
import random
import signal
import subprocess
import sys
import threading
import time
from typing import Any

import psutil
from waiting import hang
from worker_orders import SLEEP, descriptors


def _change_folder() -> None:
    os.chdir("/")


def _change_environment() -> None:
    os.environ["LEFT_BY_A_TASK"] = "1"
    del os.environ["PATH"]


def _change_import_path() -> None:
    sys.path.clear()


def _change_umask() -> None:
    os.umask(0o777)


def _change_time_zone() -> None:
    os.environ["TZ"] = "Asia/Tokyo"
    getattr(time, "tzset", str)()


def _change_decimals() -> None:
    decimal.getcontext().prec = 3


def _seed() -> None:
    random.seed(1)


def _patch_a_module() -> None:
    os.path.basename = lambda path: "patched"


def _replace_a_module() -> None:
    sys.modules["json"] = sys.modules["os"]


def _handle_a_signal() -> None:
    signal.signal(signal.SIGTERM, signal.SIG_IGN)


def _raise_the_recursion_limit() -> None:
    sys.setrecursionlimit(5000)


def _open_a_file() -> None:
    os.open(os.devnull, os.O_RDONLY)


def leave_a_thread() -> None:
    threading.Thread(target=hang).start()


def leave_a_child() -> None:
    subprocess.Popen(SLEEP)


CHANGES = [
    _change_folder,
    _change_environment,
    _change_import_path,
    _change_umask,
    _change_time_zone,
    _change_decimals,
    _seed,
    _patch_a_module,
    _replace_a_module,
    _handle_a_signal,
    _raise_the_recursion_limit,
    _open_a_file,
    leave_a_thread,
    leave_a_child,
]


def state(index: int, item: Any) -> Any:
    """Emit the process-wide state that a task can observe and change."""
    import json  # noqa: F811  picks up any replacement in sys.modules

    os.umask(umask := os.umask(0))
    random_state = hash(random.getstate())
    yield "folder", os.getcwd()
    yield "environment", dict(os.environ)
    yield "import path", list(sys.path)
    yield "umask", umask
    yield "time zone", time.tzname
    yield "decimals", decimal.getcontext().prec
    yield "seeded", random_state == (random.seed(1), hash(random.getstate()))[1]
    yield "patched", os.path.basename("/a/b")
    yield "replaced", json.__name__
    yield "signal", signal.getsignal(signal.SIGTERM) == signal.SIG_IGN
    yield "recursion", sys.getrecursionlimit()
    yield "files", len(descriptors())
    yield "threads", threading.active_count()
    yield "children", len(psutil.Process().children())
