"""A worker process that waits for its job rehearses, unless that would hold others up."""

from queue import Empty
from types import SimpleNamespace

import pytest

from map_reduce.workers.child import worker as process
from map_reduce.workers.launch import Limits


class WaitsForGood(Exception):
    """The process has nothing more to do until an attempt comes."""


def nothing_comes(timeout=None):
    raise WaitsForGood if timeout is None else Empty


@pytest.mark.parametrize(("is_busy", "rehearsals"), [(False, 1), (True, 0)])
def test_no_rehearsal_on_a_busy_machine(is_busy, rehearsals, monkeypatch):
    done = []
    monkeypatch.setattr(process, "machine_is_busy", lambda: is_busy)
    monkeypatch.setattr(process, "rehearse", lambda: done.append(1))
    monkeypatch.setattr(process, "SimpleQueue", lambda: SimpleNamespace(get=nothing_comes))
    monkeypatch.setattr(process.WorkerProcess, "_keep_watch", lambda worker: None)
    worker = process.WorkerProcess(SimpleNamespace(send=lambda message: None), "", Limits())
    with pytest.raises(WaitsForGood):
        worker.serve()
    assert len(done) == rehearsals
