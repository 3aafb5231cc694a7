"""The leak limits after which a worker is replaced."""

from types import SimpleNamespace

import pytest

from map_reduce.workers.child import reuse_check
from map_reduce.workers.child.reuse_check import CHILDREN_MAX, FILES_MAX, THREADS_MAX, ReuseCheck


@pytest.fixture
def state(monkeypatch):
    state = SimpleNamespace(files=7, threads=0, children=0, alarms=0, holds_values=False)
    state.inodes = [1, 2, 3]
    fake = SimpleNamespace(
        dup=lambda descriptor: state.files,
        close=lambda descriptor: None,
        fstat=lambda descriptor: SimpleNamespace(st_dev=1, st_ino=state.inodes[descriptor]),
        active_count=lambda: state.threads,
        count_children=lambda: state.children,
        cancel_alarm=lambda: setattr(state, "alarms", 0),
    )
    for name in ("os", "threading", "processes", "signals"):
        monkeypatch.setattr(reuse_check, name, fake)
    monkeypatch.setattr(reuse_check, "PROCESS", state)
    monkeypatch.setattr(ReuseCheck, "demanded", "")
    return state


def test_worker_without_values_is_replaced_just_above_each_limit(state):
    check = ReuseCheck()
    for concurrency in (0, 500):
        limits = {
            "files": 7 + FILES_MAX + concurrency,
            "threads": THREADS_MAX + concurrency,
            "children": CHILDREN_MAX,
        }
        for name, limit in limits.items():
            vars(state).update(limits, holds_values=False)
            assert check.reason_to_recycle(concurrency) == ""
            setattr(state, name, limit + 1)
            assert name[:5] in check.reason_to_recycle(concurrency)
            state.holds_values = True
            assert check.reason_to_recycle(concurrency) == ""


def test_replaced_stream_or_demand_recycles_even_worker_with_values(state):
    state.holds_values = True
    for descriptor in range(3):
        check = ReuseCheck()
        state.inodes[descriptor] += 10
        assert "closed or replaced" in check.reason_to_recycle()
    ReuseCheck.demanded = "enough"
    state.alarms = 1
    assert ReuseCheck().reason_to_recycle() == "enough"
    assert state.alarms == 0
