"""A running fork server that is converted to preload packages behaves like a newly started one."""

from __future__ import annotations

import importlib.util
import os
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec
import pytest
from waiting import eventually
from worker_orders import functions_of, process_pool, run

from map_reduce.system.processes import HAS_FORK_SERVER
from map_reduce.util.environment import looks_secret

pytestmark = [pytest.mark.long, pytest.mark.skipif(not HAS_FORK_SERVER, reason="no fork server")]


@pytest.fixture
def idle_pool(scratch: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Any]:
    """A pool with an idle fork server, and a nonexistent folder on its import path."""
    for name in filter(looks_secret, [*os.environ]):
        monkeypatch.delenv(name)
    monkeypatch.syspath_prepend(tmp_path / "later")
    with process_pool(scratch, in_script=True) as pool:
        pool.expect()
        eventually(lambda: pool._idle._spares and pool._spawner._fork_server.is_serving)
        yield pool


def call_with_numpy_preloaded(pool: Any, function: Callable[[], Any]) -> Any:
    def call(index: int, item: Any) -> Any:
        return [("result", function())]

    functions = msgspec.structs.replace(functions_of(call), imports=b"numpy")
    return run(pool, call, [0], functions=functions)["result"][0]


def test_worker_finds_module_in_folder_created_after_start(idle_pool: Any, tmp_path: Path) -> None:
    general = idle_pool._spawner._fork_server.pid
    (tmp_path / "later").mkdir()
    (tmp_path / "later" / "downloaded.py").touch()
    found = call_with_numpy_preloaded(
        idle_pool, lambda: (os.getppid(), bool(importlib.util.find_spec("downloaded")))
    )
    assert found == (general, True)


def test_worker_inherits_limit_changed_after_start(idle_pool: Any) -> None:
    import resource

    kind = resource.RLIMIT_STACK
    soft, hard = resource.getrlimit(kind)
    resource.setrlimit(kind, (7 << 20, hard))
    try:
        limits = call_with_numpy_preloaded(idle_pool, lambda: resource.getrlimit(kind))
    finally:
        resource.setrlimit(kind, (soft, hard))
    assert limits == (7 << 20, hard)


def test_worker_inherits_affinity_changed_after_start(idle_pool: Any) -> None:
    def pin_threads(processors: set[int]) -> None:
        for thread in os.listdir("/proc/self/task"):
            with suppress(ProcessLookupError):
                os.sched_setaffinity(int(thread), processors)

    original = os.sched_getaffinity(0)
    pin_threads({min(original)})
    try:
        found = call_with_numpy_preloaded(idle_pool, lambda: os.sched_getaffinity(0))
    finally:
        pin_threads(original)
    assert found == {min(original)}


def test_server_with_different_niceness_is_not_converted(idle_pool: Any) -> None:
    general = idle_pool._spawner._fork_server.pid
    if os.nice(0) == 19:
        pytest.skip("the niceness cannot be raised")
    os.setpriority(os.PRIO_PROCESS, general, os.nice(0) + 1)
    assert call_with_numpy_preloaded(idle_pool, os.getppid) != general
