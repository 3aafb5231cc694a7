"""Traces the calls of a pipeline's steps, to attribute a crash or a broken worker to one item.

Once a step has turned a record or key into several items, each further call gets an id: the step's
number, and the number of the call among that step's calls for the record. Reading the next item of
a generator counts as a call. A later attempt counts in the same way, and raises
:class:`KnownCrash` instead of making the call. The step then skips its item as for any exception.

The items of a batch come from several records, so their calls have ids only while a record is
mapped without batches (``skipping/single_pass.py``).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from typing import Any

from map_reduce.execution.diagnostics.error_text import format_value
from map_reduce.execution.seeding.placed import without_place
from map_reduce.execution.step_failures import KnownCrash
from map_reduce.execution.tracking.progress import BATCH_PHASE, TraceRecord
from map_reduce.messages.tally import BETWEEN_CALLS, Skipping
from map_reduce.plan.labels import StepLabel

BETWEEN_CALLS_HINT = (
    "outside the calls for its items (to skip one of them, add rebalance() after the step that "
    "produces them)"
)


class StepTracer:
    """Adds the running step to the crash trace of the current record or key.

    Attributes:
        reducing_step: the step whose function is called for each key.
        on_record: called with the position of each record or key, before its calls are counted.
    """

    def __init__(self, note: TraceRecord, phase: str, skipping: Skipping | None) -> None:
        self.reducing_step: StepLabel | None = None
        self.on_record: Callable[[int], None] | None = None
        self._note = note
        self._phase = phase
        self._skips = skipping is not None
        self._known = {(one.position, one.call): one for one in skipping.known} if skipping else {}
        self._position = -1
        self._where = ""
        self._record = ""
        self._is_in_batch = False
        self._calls: Counter[int] = Counter()
        # The current value for ``Suspect.call``.
        self._call = ""
        # The id of the latest exception, and the call that has raised it.
        self._raised = 0, ""

    def __call__(self, phase: str, position: int, where: str, record: str, call: str = "") -> None:
        self._position = position
        self._where = where
        self._record = record
        self._is_in_batch = phase == BATCH_PHASE
        # A failure is described after its record has finished.
        if phase:
            self._calls.clear()
            self._call = call
            self._raised = 0, ""
        if phase == self._phase and self.on_record is not None:
            self.on_record(position)
        if phase == "reduce" and self.reducing_step is not None:
            where = f"{where}, in {self.reducing_step.text}"
        self._note(phase, position, where, record)

    @property
    def _has_items(self) -> bool:
        return bool(self._call) and self._position >= 0

    def trace_step(self, step: StepLabel, item: Any) -> None:
        """Record in the crash trace that ``step`` is about to be called with ``item``.

        Raises:
            KnownCrash: this call has ended an earlier attempt.
        """
        # After a crash in a batch, the search for the bad record identifies the step.
        if self._is_in_batch:
            return
        where = f"{self._where or 'the last batch of its task'}, in {step.text}"
        if self._has_items:
            self._calls[step.number] += 1
            self._call = f"{step.number}:{self._calls[step.number]}"
            if known := self._known.get((self._position, self._call)):
                raise KnownCrash(known.bad.error, known.cause)
            # The item's repr is user code that can crash too.
            self._note(self._phase, self._position, where, self._record, self._call)
        if self._phase == "map":
            text = format_value(without_place(item))
            # Do not repeat the item if it is the record, which the trace already contains.
            if text not in (self._record, f"[{self._record}]"):
                where += f", for the item {text}"
        self._note(self._phase, self._position, where, self._record, self._call)

    def end_step(self, error: BaseException | None, *, has_expanded: bool) -> None:
        """Record that a call has ended. ``has_expanded`` is whether it can have returned items."""
        if self._is_in_batch or not self._skips or self._position < 0:
            return
        if error is not None:
            self._raised = id(error), self._call
        if has_expanded or self._call:
            self._call = BETWEEN_CALLS
            where = f"{self._where}, {BETWEEN_CALLS_HINT}"
            self._note(self._phase, self._position, where, self._record, self._call)

    def find_call(self, error: BaseException | None) -> str | None:
        """Return the ``Suspect.call`` for the latest error, or None if calls were not counted."""
        if self._is_in_batch:
            return None
        raised, call = self._raised
        return call if raised == id(error) else self._call
