"""Shared job state is accessed only with its lock held.

A missing lock rarely causes a visible race. These tests therefore simulate whole jobs in one
thread, with wrappers that assert on every access that the lock is held.
"""

from __future__ import annotations

from typing import Any

import pytest
from guards import guard, guarded
from simulated_ring import advance, cut_off, masters_of, start_run

from map_reduce.messages import (
    AttemptId,
    CheckFunctions,
    CheckVerdict,
    Done,
    Functions,
    GetJob,
    ReleaseJob,
    StopAttempt,
)
from map_reduce.scheduling.master import master as master_module
from map_reduce.scheduling.master import registry, watcher
from map_reduce.scheduling.master.job_watch import JobWatch
from map_reduce.scheduling.master.mailbox import Mailbox
from map_reduce.scheduling.master.master import JobMaster
from map_reduce.scheduling.master.registry import MasterRegistry
from map_reduce.scheduling.master.state import MasterState
from map_reduce.scheduling.master.watcher import Watcher
from map_reduce.scheduling.runner.runner import TaskRunner
from map_reduce.testing.virtual_cluster.plan import generate_plan
from simulation.jobs.plan import with_cancels
from simulation.jobs.work import carry_out

pytestmark = pytest.mark.long


class LockChecked:
    """A proxy that asserts that a lock is held on every attribute access."""

    def __init__(self, what: Any, lock: Any) -> None:
        self.__dict__.update(_what=what, _lock=lock)

    def __getattr__(self, name: str) -> Any:
        assert self._lock.locked(), f"{name} without the lock"
        return getattr(self._what, name)


LOCKED_IN_MASTER = {"_writing", "_pending_batch", "_is_waiting", "_end_notice"}
"""The attributes of a master that its lock guards."""


class GuardedMailbox(Mailbox[Any]):
    """A mailbox that asserts that its lock is held whenever an attribute is set."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        guard(self, self._lock, "_queue")
        self._made = True

    def __setattr__(self, name: str, value: Any) -> None:
        assert "_made" not in self.__dict__ or self._lock.locked(), f"{name} without the lock"
        super().__setattr__(name, value)


class GuardedMaster(JobMaster):
    """A master that asserts that its lock is held whenever a guarded attribute is set."""

    def __init__(self, *args: Any) -> None:
        super().__init__(*args)
        self._made = True

    def __setattr__(self, name: str, value: Any) -> None:
        if "_made" in self.__dict__ and name in LOCKED_IN_MASTER:
            assert self._lock.locked(), f"{name} without the lock"
        super().__setattr__(name, value)


class GuardedState(MasterState):
    """Master state that asserts that its lock is held for all writes and for ``progress``."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self._made = True

    def __setattr__(self, name: str, value: Any) -> None:
        assert "_made" not in self.__dict__ or self.lock.locked(), f"{name} without the lock"
        super().__setattr__(name, value)

    def progress(self) -> Any:
        assert self.lock.locked(), "progress without the lock"
        return super().progress()


@pytest.fixture
def made(monkeypatch: pytest.MonkeyPatch) -> list[Any]:
    """Add lock assertions to simulated nodes, and collect their registries and task runners."""
    instances: list[Any] = []

    def after(kind: type, then: Any) -> None:
        original: Any = kind.__init__  # type: ignore[misc]

        def init(self: Any, *args: Any, **settings: Any) -> None:
            original(self, *args, **settings)
            then(self)

        monkeypatch.setattr(kind, "__init__", init)

    def check_lock(self: Any) -> None:
        self._state = self._reporter._state = LockChecked(self._state, self._lock)
        guard(self._checker, self._checker._lock, "_checks")

    def watch(self: Any) -> None:
        guard(self, self._lock, "_jobs", "_final_states")
        GuardedWatch.lock = AnyLock([*getattr(GuardedWatch, "lock", ()), self._lock])

    after(TaskRunner, check_lock)
    after(TaskRunner, instances.append)
    after(Watcher, watch)
    after(MasterRegistry, lambda self: guard(self, self._lock, "_jobs", "_released"))
    after(MasterRegistry, instances.append)
    monkeypatch.setattr(registry, "JobMaster", GuardedMaster)
    monkeypatch.setattr(master_module, "MasterState", GuardedState)
    monkeypatch.setattr(master_module, "Mailbox", GuardedMailbox)
    monkeypatch.setattr(watcher, "JobWatch", GuardedWatch)
    return instances


class AnyLock(list[Any]):
    """Counts as locked if any node's lock is held. The simulation runs one node at a time."""

    def locked(self) -> bool:
        return any(lock.locked() for lock in self)


GuardedWatch = guarded(
    JobWatch,
    "record_response",
    "record_no_response",
    "update_from_record",
    "record_other_master",
    "step",
)


def test_shared_state_is_accessed_with_lock_held(made: list[Any]) -> None:
    for seed in range(20):
        made.clear()
        assert carry_out(with_cancels(generate_plan(seed))).violation is None
        for instance in made:
            if isinstance(instance, MasterRegistry):
                ask_masters(instance)
            else:
                ask_attempts(instance)


def test_shared_state_is_accessed_with_lock_held_during_failures(made: list[Any]) -> None:
    run = start_run(60)
    advance(run, 1)
    cut_off(run)
    advance(run, 8)
    [first] = [instance for instance in made[:2] if isinstance(instance, MasterRegistry)]
    assert first.lines()[0].waiting_for
    run.network.heal()
    advance(run, 2)
    assert "has taken over" in first.watcher.lines()[0].note
    failed = start_run(partitions=0)
    advance(failed, 2)
    [master] = masters_of(failed)
    assert master.masters.lines()[0].progress.phase == "failed"


def ask_masters(node: MasterRegistry) -> None:
    """Exercise the registry methods that are only called after a job has finished."""
    [job_id] = dict.keys(node.watcher._jobs)
    node.of(job_id).status(GetJob(job_id))
    node.watcher.status(GetJob(job_id))
    assert len(node.lines()) + len(node.watcher.lines()) == 1
    node.forget_expired()
    node.release(ReleaseJob(job_id))
    node.over(job_id, blocks=True)
    assert node.lines() == node.watcher.lines() == ()
    node.close()


def ask_attempts(node: TaskRunner) -> None:
    node.stop(StopAttempt(AttemptId("job", "map", 0, 0), 1))
    assert isinstance(node.check(CheckFunctions("check", Functions(b"", None, b""))), Done)
    assert node.verdict("check") == CheckVerdict(False, None)
    assert not node.has_verdict("check")
    node.close()
