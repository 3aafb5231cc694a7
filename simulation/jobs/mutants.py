"""Run the code of jobs without one of its rules, to check that the judge finds the error."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from typing import Any, NamedTuple

import msgspec

from map_reduce.jobs.executor import state
from map_reduce.jobs.master import journal, master, watcher
from map_reduce.jobs.scheduling import ledger, recovery, scheduler
from map_reduce.jobs.scheduling.tasks import Finish
from map_reduce.messages import AttemptId, MapWork
from map_reduce.records import lease
from map_reduce.transport import batching


class JobMutant(NamedTuple):
    """``new`` replaces an attribute."""

    owner: Any
    attribute: str
    new: Any


def _whoever_took_it(plain: Callable[..., None]) -> Callable[..., None]:
    def reported(self: Any, attempt: AttemptId, epoch: int) -> None:
        service = self._jobs.get(attempt.job_id)
        plain(self, attempt, epoch if service is None else service.epoch)

    return reported


def _told_at_once(plain: Callable[..., None]) -> Callable[..., None]:
    def end(self: Any, phase: Any, parts: Any = (), failure: Any = None) -> None:
        plain(self, phase, parts, failure)
        self._effects.append(Finish(self.ending))

    return end


def _boundless(plain: Callable[..., None]) -> Callable[..., None]:
    def restore(ledger: Any, *others: Any) -> None:
        plain(ledger, *others)
        ledger.bounds = b""

    return restore


def _as_at_first(plain: Callable[..., Any]) -> Callable[..., Any]:
    def work(*given: Any) -> Any:
        made = plain(*given)
        is_map = isinstance(made, MapWork)
        return msgspec.structs.replace(made, again=False) if is_map else made

    return work


def _unfenced(epoch: int, payload: Callable[[bytes], bytes], until_s: Any = None) -> Any:
    def change(value: bytes | None) -> bytes:
        found = lease.Lease.decode(value)
        return lease.Lease(epoch, found.master, 0.0, payload(found.payload)).encode()

    return change


def _forgetful(plain: Callable[..., Any]) -> Callable[..., Any]:
    def read(self: Any, *cut: int) -> Any:
        written = yield from plain(self, *cut)
        return written._replace(maps=(), finals=(), troubles=())

    return read


def _first_only(plain: Callable[..., Any]) -> Callable[..., Any]:
    def take(self: Any) -> Any:
        batch = plain(self)
        return batch and batching.PeerBatch(batch.peer, batch.items[:1])

    return take


MUTANTS: dict[str, JobMutant] = {
    "reduce-before-the-ledger": JobMutant(
        recovery.Commits, "maps_written", property(lambda self: True)
    ),
    "tell-the-end-at-once": JobMutant(
        scheduler.JobScheduler, "_end", _told_at_once(scheduler.JobScheduler._end)
    ),
    "nobody-takes-over": JobMutant(
        watcher.JobWatch, "step", lambda self, *given: watcher.WatchStep.REST
    ),
    "a-cancel-is-not-passed-on": JobMutant(watcher.Watcher, "cancel", lambda *given, **how: True),
    "outcomes-are-not-kept": JobMutant(state.KeptOutcomes, "keep", lambda self, *given: None),
    "nothing-is-adopted": JobMutant(scheduler, "adopt", lambda *args: ()),
    "any-master-may-take-a-report": JobMutant(
        state.Services, "reported", _whoever_took_it(state.Services.reported)
    ),
    "the-ledger-is-not-read": JobMutant(
        journal.Journal, "read_ledger", _forgetful(journal.Journal.read_ledger)
    ),
    "a-takeover-forgets-the-bounds": JobMutant(scheduler, "restore", _boundless(recovery.restore)),
    "a-useless-output-is-made-as-before": JobMutant(
        ledger.Ledger, "work", _as_at_first(ledger.Ledger.work)
    ),
    "only-the-first-of-a-batch-goes": JobMutant(
        batching.Outbox, "take", _first_only(batching.Outbox.take)
    ),
    "old-masters-write": JobMutant(master, "fenced", _unfenced),
    "attempts-of-no-epoch": JobMutant(
        scheduler,
        "AttemptId",
        lambda job_id, phase, task, number, epoch, first: AttemptId(
            job_id, phase, task, number, first=first
        ),
    ),
}


@contextmanager
def mutated(name: str | None) -> Iterator[None]:
    """Remove the rule called ``name``; None removes nothing."""
    if name is None:
        yield
        return
    owner, attribute, new = MUTANTS[name]
    plain = owner.__dict__[attribute]
    setattr(owner, attribute, new)
    try:
        yield
    finally:
        setattr(owner, attribute, plain)
