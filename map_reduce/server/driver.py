"""Carries out the effects of steps with the threads and transport of a node."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple, TypeVar

from map_reduce.blocks.service import RingBlocks
from map_reduce.jobs.executor.executor import Attempts
from map_reduce.jobs.master.master import job_of
from map_reduce.jobs.master.registry import Masters
from map_reduce.jobs.steps import (
    AskEach,
    AskNode,
    Crew,
    FetchBlock,
    PutFile,
    Steps,
    StoreBlock,
    TakeTurn,
    Wish,
    in_one,
)
from map_reduce.messages import (
    AdoptJob,
    Answer,
    AttemptReport,
    AttemptsRunning,
    CancelJob,
    CheckFunctions,
    GetCheck,
    GetJob,
    GetTasks,
    Message,
    OrderAttempts,
    ReleaseJob,
    ReportAttempts,
    SubmitJob,
    WatchJobs,
)
from map_reduce.records.service import Parallel, Records
from map_reduce.records.steps import grant
from map_reduce.transport.batching import answer_each
from map_reduce.transport.peers import Peers, perform
from map_reduce.transport.threads import Threads

T = TypeVar("T")

# ----------------------------------------------------------------------
# Carry out the steps of masters, watchers and attempts (``jobs/steps.py``).


THREADS_MAX = {
    Crew.MASTERS: 1000,
    Crew.EVENTS: 8,
    Crew.SENDERS: 8,
    Crew.WRITERS: 16,
    Crew.FETCHERS: 8,
    Crew.KEEPERS: 8,
    Crew.CHECKERS: 2,
}
"""Threads of each crew. A master whose record cannot be reached keeps its thread until it can."""


class ThreadDriver:
    """Runs steps in threads. Safe to use from many threads.

    Args:
        parallel: asks all nodes at once, for masters only. Closed with this object.
    """

    def __init__(
        self,
        peers: Peers,
        records: Records,
        blocks: RingBlocks,
        parallel: Parallel | None = None,
    ) -> None:
        self._peers = peers
        self._records = records
        self._blocks = blocks
        self._parallel = parallel
        self._crews = {
            crew: Threads(f"map-reduce-{crew.value}", threads_max=threads_max)
            for crew, threads_max in THREADS_MAX.items()
        }

    def start(self, crew: Crew, steps: Steps[None]) -> None:
        """Run steps soon, in a thread of the crew. After :meth:`close` they are dropped."""
        self._crews[crew].run(partial(self.finish, steps))

    def finish(self, steps: Steps[T]) -> T:
        """Run steps in this thread. Raises what they raise."""
        return perform(steps, self._grant)

    def _grant(self, wish: Wish) -> Any:
        match wish:
            case TakeTurn(turn):
                return turn.acquire()
            case FetchBlock(ref):
                return self._blocks.get(ref)
            case StoreBlock(name, data):
                return self._blocks.put(name, data)
            case PutFile(ref, path):
                return self._blocks.put_file(ref, Path(path))
            case AskNode(address, message, kinds):
                return self._peers.request(address, message, *kinds)
            case AskEach(messages, within_s):
                assert self._parallel is not None, "only masters ask all nodes at once"
                return self._parallel.ask(dict(messages), within_s, lambda replies: False)
            case _:
                return grant(self._records, wish)

    def close(self) -> None:
        """Drop waiting steps, and return when the running ones have ended."""
        for threads in self._crews.values():
            threads.close()
        if self._parallel is not None:
            self._parallel.close()


# ----------------------------------------------------------------------
# Requests and rounds, for real nodes and simulated ones.


RequestTable = dict[type[Message], Callable[[Any], Any]]
"""The handler for each kind of request. It returns the answer; in the simulators, a handler that
uses the disk returns steps that do so in virtual time."""

SIGNS_OF_LIFE_INTERVAL_S = 0.25


class Round(NamedTuple):
    """What a node does again and again.

    Args:
        pause_s: returns the time until the next round.
    """

    steps: Callable[[], Steps[None]]
    pause_s: Callable[[], float]


class JobsHere(NamedTuple):
    """The part of a node that deals with jobs: its own, and its attempts at those of others."""

    masters: Masters
    attempts: Attempts

    def answers(self) -> RequestTable:
        masters, attempts = self.masters, self.attempts

        def hear(report: AttemptReport | AttemptsRunning) -> Answer:
            return masters.of(job_of(report)).hear(report)

        return {
            SubmitJob: lambda m: masters.submit(m.job_id, m.spec),
            GetJob: lambda m: masters.of(m.job_id).status(m),
            GetTasks: lambda m: masters.of(m.job_id).tasks(m),
            CancelJob: lambda m: masters.cancel(m.job_id),
            ReleaseJob: masters.release,
            ReportAttempts: lambda m: answer_each(m.reports, hear),
            AttemptsRunning: hear,
            OrderAttempts: attempts.ordered,
            WatchJobs: masters.watched,
            AdoptJob: attempts.adopt,
            CheckFunctions: attempts.check,
            GetCheck: lambda m: attempts.verdict(m.check_id),
        }

    def rounds(self) -> Mapping[str, Round]:
        masters, watcher = self.masters, self.masters.watcher
        return {
            "signs": Round(self._keep_house, lambda: SIGNS_OF_LIFE_INTERVAL_S),
            "watch": Round(partial(in_one, watcher.step), lambda: watcher.pause_s),
            "ticks": Round(partial(in_one, masters.tick), lambda: masters.tick_s),
        }

    def _keep_house(self) -> Steps[None]:
        yield from self.attempts.signs_of_life()
        self.masters.forget_expired()
        self.masters.tell_of_ends()

    def end(self, job_id: str, blocks: bool) -> None:
        """Forget an ended job; with ``blocks``, its data is no longer needed either."""
        self.attempts.end_job(job_id, blocks=blocks)
        self.masters.over(job_id, blocks=blocks)
