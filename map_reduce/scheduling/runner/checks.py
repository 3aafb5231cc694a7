"""Checks on behalf of a client that a worker can load a job's functions.

A check runs like an attempt, but it has no master: the client polls for the verdict. A check can
also map a sample of the input, or count the input's lines.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from functools import partial

import msgspec

from map_reduce.dht.transport import Clock
from map_reduce.messages import (
    AttemptId,
    Busy,
    CheckFunctions,
    CheckVerdict,
    CheckWork,
    Counted,
    Done,
    Failed,
    InlineItems,
    Message,
    Outcome,
    Rejected,
    Sampled,
    StartAttempt,
    TaskRules,
    WrittenLine,
    names,
)
from map_reduce.scheduling.effects import Driver, Steps, ThreadGroup
from map_reduce.scheduling.master.context import LocalPeer
from map_reduce.scheduling.runner.fetch import InputFetcher, fetch_failure
from map_reduce.scheduling.runner.task_output import PrintedLines
from map_reduce.workers.interface import Assignment, OutputData, WorkerPool

CHECK_TIMEOUT_S = 30.0


CHECKS_KEPT_MAX = 128


VERDICT_S_MAX = 60.0
"""How long a check is kept if no client fetches its verdict, measured from the check's start."""


CHECK_INLINE_BYTES_MAX = 64 << 10
"""Maximum size of a check's inline functions, and of its inline sample.

Both stay in memory until the check runs.
"""


class _Check(msgspec.Struct):
    """The state of a function check. ``delivered`` is set once the client has the verdict."""

    begun_s: float
    verdict: CheckVerdict = CheckVerdict(ready=False, failure=None)
    delivered: bool = False

    def is_obsolete(self, now_s: float) -> bool:
        return self.delivered or (self.verdict.ready and now_s - self.begun_s > VERDICT_S_MAX)


class FunctionChecker:
    """Runs function checks and stores their verdicts. Thread-safe.

    Args:
        printed: stores the lines that the user's modules print while they are loaded.
        on_verdict: called with a check's id when its verdict is ready.
    """

    def __init__(
        self,
        me: LocalPeer,
        clock: Clock,
        driver: Driver,
        pool: WorkerPool,
        fetcher: InputFetcher,
        printed: PrintedLines,
        on_verdict: Callable[[str], None],
    ) -> None:
        self._me = me
        self._clock = clock
        self._driver = driver
        self._pool = pool
        self._fetcher = fetcher
        self._printed = printed
        self._on_verdict = on_verdict
        self._lock = threading.Lock()
        self._checks: dict[str, _Check] = {}

    def start(self, message: CheckFunctions) -> Message:
        """Start loading the functions in a worker. The client requests the verdict later."""
        sample = message.sample
        inline = [len(message.functions.inline)]
        for split in () if sample is None else sample.splits:
            if isinstance(split, InlineItems):
                inline.append(len(split.data))
        if max(inline[0], sum(inline[1:])) > CHECK_INLINE_BYTES_MAX:
            return Rejected(
                f"functions of more than {CHECK_INLINE_BYTES_MAX} bytes must be stored first"
            )
        with self._lock:
            if message.check_id in self._checks:
                return Done()
            now_s = self._clock.now_s()
            if len(self._checks) >= CHECKS_KEPT_MAX:
                obsolete = (
                    name for name, check in self._checks.items() if check.is_obsolete(now_s)
                )
                if (oldest := next(obsolete, None)) is None:
                    return Busy()
                del self._checks[oldest]
            self._checks[message.check_id] = _Check(now_s)
        order = StartAttempt(
            attempt=AttemptId(message.check_id, "check", 0, 0),
            epoch=0,
            master=self._me.member.address,
            functions=message.functions,
            work=sample or message.count or CheckWork(),
            rules=TaskRules(timeout_s=CHECK_TIMEOUT_S, workers_per_node=message.workers_per_node),
            careful=False,
        )
        self._driver.start(ThreadGroup.CHECKERS, self._run(order))
        return Done()

    def verdict(self, check_id: str) -> Message:
        with self._lock:
            check = self._checks.get(check_id)
            if check is None:
                return Rejected(f"check {check_id} is not known here")
            check.delivered = check.verdict.ready
            return check.verdict

    def has_verdict(self, check_id: str) -> bool:
        """Return True if the check's verdict is ready, or if there is no such check.

        In both cases, the client can stop waiting.
        """
        with self._lock:
            check = self._checks.get(check_id)
        return check is None or check.verdict.ready

    def _run(self, order: StartAttempt) -> Steps[None]:
        def ended(outcome: Outcome, output: OutputData) -> None:
            failure = outcome.failure if isinstance(outcome, Failed) else None
            sampled = outcome if isinstance(outcome, Sampled) else None
            counted = outcome.parts if isinstance(outcome, Counted) else ()
            verdict = CheckVerdict(ready=True, failure=failure, sampled=sampled, counted=counted)
            with self._lock:
                self._checks[order.attempt.job_id].verdict = verdict
            self._on_verdict(order.attempt.job_id)
            self._fetcher.forget_job(order.attempt.job_id)

        try:
            wrote = partial(self._store_printed_lines, order)
            local = yield from self._fetcher.fetch(order)
            self._pool.submit(Assignment(order, local, ended, wrote=wrote))
        except Exception as error:  # noqa: BLE001
            # Every error must produce a verdict, because a client is waiting for one.
            ended(fetch_failure(self._me.member.address, order, error), None)

    def _store_printed_lines(self, order: StartAttempt, lines: Sequence[WrittenLine]) -> None:
        """Store the lines that were printed while the functions were loading.

        Other lines are dropped, because the job's tasks will print them again.
        """
        job_id = names.get_checked_job_id(order.attempt.job_id)
        self._printed.add(job_id, [line for line in lines if line.phase == "load"])
