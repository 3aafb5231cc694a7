"""Mutants of the job code, each of which omits one rule, to show that the judge detects bugs."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import msgspec

from map_reduce.dht.records import lease
from map_reduce.dht.transport import batching
from map_reduce.messages import AttemptId, MapWork
from map_reduce.scheduling.jobs import commits, ledger, recovery, scheduler, stages, streaming
from map_reduce.scheduling.jobs.effects import Finish
from map_reduce.scheduling.master import job_watch, journal, watcher
from map_reduce.scheduling.runner import retained_outcomes, state


class JobMutant(NamedTuple):
    """A patch that replaces an attribute of ``owner`` with ``new``."""

    owner: Any
    attribute: str
    new: Any


def _ignoring_epoch(original: Callable[..., None]) -> Callable[..., None]:
    def reported(self: Any, attempt: AttemptId, epoch: int) -> None:
        job = self._jobs.get(attempt.job_id)
        original(self, attempt, epoch if job is None else job.epoch)

    return reported


def _finishing_before_commit(original: Callable[..., None]) -> Callable[..., None]:
    def end(self: Any, phase: Any, parts: Any = (), failure: Any = None) -> None:
        original(self, phase, parts, failure)
        self._effects.append(Finish(self.ending))

    return end


def _without_bounds(original: Callable[..., None]) -> Callable[..., None]:
    def restore(ledger: Any, *others: Any) -> None:
        original(ledger, *others)
        ledger.bounds = b""

    return restore


def _without_again_flag(original: Callable[..., Any]) -> Callable[..., Any]:
    def work(*args: Any) -> Any:
        result = original(*args)
        is_map = isinstance(result, MapWork)
        return msgspec.structs.replace(result, again=False) if is_map else result

    return work


def _unfenced(epoch: int, payload: Callable[[bytes], bytes], until_s: Any = None) -> Any:
    def change(value: bytes | None) -> bytes:
        current = lease.Lease.decode(value)
        return lease.Lease(epoch, current.master, 0.0, payload(current.payload)).encode()

    return change


def _without_wins(original: Callable[..., Any]) -> Callable[..., Any]:
    def read(self: Any, *cut: int) -> Any:
        written = yield from original(self, *cut)
        return written._replace(maps=(), finals=(), failure_histories=())

    return read


def _first_only(original: Callable[..., Any]) -> Callable[..., Any]:
    def take(self: Any) -> Any:
        batch = original(self)
        return batch and batching.PeerBatch(batch.peer, batch.items[:1])

    return take


def _deleting_all_outputs(original: Callable[..., Any]) -> Callable[..., Any]:
    return lambda self, has_ended: original(self, has_ended=True)


def _listing_before_commit(self: Any, task: Any) -> None:
    self.ready.append(ledger.part_with_span(task))


def _without_stage_ends(self: Any) -> Any:
    yield from ()
    return []


MUTANTS: dict[str, JobMutant] = {
    "reduce-before-the-ledger": JobMutant(
        commits.CommitBatcher, "maps_written", property(lambda self: True)
    ),
    "tell-the-end-at-once": JobMutant(
        scheduler.JobScheduler, "_end", _finishing_before_commit(scheduler.JobScheduler._end)
    ),
    "nobody-takes-over": JobMutant(
        job_watch.JobWatch, "step", lambda self, *given: job_watch.WatchStep.REST
    ),
    "a-cancel-is-not-passed-on": JobMutant(watcher.Watcher, "cancel", lambda *given, **how: True),
    "outcomes-are-not-kept": JobMutant(
        retained_outcomes.RetainedOutcomes, "keep", lambda self, *given: None
    ),
    "nothing-is-adopted": JobMutant(recovery, "adopt", lambda *args: ()),
    "any-master-may-take-a-report": JobMutant(
        state.TaskRunnerState, "reported", _ignoring_epoch(state.TaskRunnerState.reported)
    ),
    "the-ledger-is-not-read": JobMutant(
        journal.Journal, "read_ledger", _without_wins(journal.Journal.read_ledger)
    ),
    "a-takeover-forgets-the-bounds": JobMutant(
        recovery, "restore", _without_bounds(recovery.restore)
    ),
    "a-useless-output-is-made-as-before": JobMutant(
        ledger.Ledger, "work", _without_again_flag(ledger.Ledger.work)
    ),
    "only-the-first-of-a-batch-goes": JobMutant(
        batching.Outbox, "take", _first_only(batching.Outbox.take)
    ),
    "old-masters-write": JobMutant(journal, "make_fenced_update", _unfenced),
    "attempts-of-no-epoch": JobMutant(
        scheduler,
        "AttemptId",
        lambda job_id, phase, task, number, epoch, first, stage: AttemptId(
            job_id, phase, task, number, first=first, stage=stage
        ),
    ),
}

STAGE_MUTANTS: dict[str, JobMutant] = {
    "stage-data-is-deleted-too-early": JobMutant(
        stages.StageSequence,
        "obsolete_data",
        _deleting_all_outputs(stages.StageSequence.obsolete_data),
    ),
    "stages-share-their-ledger": JobMutant(
        journal.Journal, "_record", lambda self, label: self._birth.record(label)
    ),
    "a-takeover-forgets-the-stages": JobMutant(
        journal.Journal, "read_stage_ends", _without_stage_ends
    ),
}
"""Mutants that only affect pipelines. The tests in ``tests/client/pipeline`` run them."""

STREAM_MUTANTS: dict[str, JobMutant] = {
    "a-part-is-listed-before-it-is-written": JobMutant(
        streaming.PartStream, "add", _listing_before_commit
    ),
}
"""Mutants that only affect a streaming stage."""


@contextmanager
def mutated(name: str | None) -> Iterator[None]:
    """Apply the named mutant for the duration of the ``with`` block. None applies no mutant."""
    if name is None:
        yield
        return
    owner, attribute, new = (MUTANTS | STAGE_MUTANTS | STREAM_MUTANTS)[name]
    original = owner.__dict__[attribute]
    setattr(owner, attribute, new)
    try:
        yield
    finally:
        setattr(owner, attribute, original)
