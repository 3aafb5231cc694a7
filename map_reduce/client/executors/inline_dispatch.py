"""Implements the executor of ``ServerInterface("inline")``, which runs each call on submission.

Functions that wait for futures, such as ``concurrent.futures.wait``, give the waiting thread no
chance to run a call. Each future is therefore already done when it is returned.
"""

from __future__ import annotations

from concurrent.futures import BrokenExecutor

from map_reduce.client.executors.queued_calls import BaseDispatcher, CallRange
from map_reduce.client.loops.context import LoopContext
from map_reduce.client.loops.dependencies import BatchDependencies
from map_reduce.client.loops.run import LoopRun
from map_reduce.client.reporting.tracebacks import remove_library_frames
from map_reduce.errors import MapReduceError
from map_reduce.execution.loops.submitted_calls import CallOutcome, SerializedCall
from map_reduce.job import Job
from map_reduce.pickling.own_objects import pop_original_error
from map_reduce.system import signals


class InlineDispatcher(BaseDispatcher):
    """Replaces ``CallDispatcher`` in inline mode, and runs each call in the submitting thread.

    A run makes one call at a time, so calls from other threads and nested calls get additional
    runs.
    """

    was_interrupted = False

    def __init__(self, context: LoopContext, job: Job) -> None:
        super().__init__()
        self._context = context
        self._job = job
        self._idle_runs: list[LoopRun] = []

    def add(self, calls: CallRange, needs: BatchDependencies, kind: str) -> None:
        """Run the calls, and deliver their outcomes to the recipient."""
        self.check_open()
        calls.recipient.mark_running()
        for number, call in enumerate(calls.calls, calls.first):
            outcome = self._broken or self._make_call(call, needs)
            # This outcome means that the initializer has failed (``workers/preparation.py``).
            if isinstance(outcome, BrokenExecutor):
                self._broken = outcome
            elif type(outcome) is tuple and (own := pop_original_error(outcome[0])) is not None:
                remove_library_frames(own)
                outcome = own
            calls.recipient.take(number, [outcome])

    def close(self, *, cancels: bool = False) -> None:
        """Stop accepting calls, and finish the idle runs."""
        self.is_open = False
        while (run := self._take_idle_run()) is not None:
            state = self._finish(run)
            run.close()
            if state is not None:
                self._context.report_end(state, set())

    def abort(self, error: Exception | None = None) -> None:
        self.close()

    def interrupt(self) -> None:
        """Do nothing, because Ctrl-C has already interrupted the call itself."""

    def wait(self) -> None:
        """Do nothing: all futures are done."""

    def _take_idle_run(self) -> LoopRun | None:
        try:
            return self._idle_runs.pop()
        except IndexError:
            return None

    def _make_call(self, call: SerializedCall, needs: BatchDependencies) -> CallOutcome:
        run = None
        try:
            run = self._take_idle_run() or LoopRun(self._context.session, self._job)
            run.add([call], needs)
            while not (received := run.receive(signals.TURN_S)):
                continue
            [outcome] = run.unpickle(received[0])
        except BaseException as error:
            if run is not None:
                run.close()
            if isinstance(error, MapReduceError):
                return error
            raise
        self._idle_runs.append(run)
        if not self.is_open:
            self.close()
        return outcome
