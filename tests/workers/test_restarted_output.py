"""An attempt that restarts within its worker deletes its partial output."""

from __future__ import annotations

import threading
from pathlib import Path
from typing import Any

import msgspec
import pytest
from worker_orders import files_in, order, start

from map_reduce.messages import MapOutput, MapWork, Skipping
from map_reduce.workers.pool.pool import ProcessWorkerPool


@pytest.mark.long
def test_restarted_attempt_deletes_partial_output_file(
    pool: ProcessWorkerPool, scratch: Path
) -> None:
    def large_or_small(index: int, item: Any) -> Any:
        if item == "bad":
            return [*((key, f"{key:0200d}") for key in range(20_000)), ("last", threading.Lock())]
        return [(item, 1)]

    wanted = order(large_or_small, ["good", "bad"], phase="map")
    assert isinstance(wanted.work, MapWork)
    work = MapWork(wanted.work.split, 16)
    outcome, made = start(
        pool, msgspec.structs.replace(wanted, work=work, skipping=Skipping(5, ()))
    ).next()
    assert isinstance(outcome, MapOutput)
    assert isinstance(made, bytes)
    assert files_in(scratch) == []
