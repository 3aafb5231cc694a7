"""Simulates the partial outputs and the final output of an attempt with call limits."""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from map_reduce.messages import Allowance, MapOutput, MapWork, Outcome, PartSpan, StartAttempt
from map_reduce.messages.local_files import PARTIAL_OUTPUT_FILE
from map_reduce.testing.virtual_cluster.cluster import SimulatedAttempt
from map_reduce.testing.virtual_cluster.work import SimulatedWork
from map_reduce.workers.interface import Assignment
from simulation.jobs.staged_work import StagedUserWork


class SimulatedPartialOutputs:
    """Computes the outputs of one attempt whose calls take virtual time.

    Args:
        order: the attempt's order, excluding any records that the attempt has returned unprocessed.
    """

    def __init__(
        self,
        work: SimulatedWork,
        assignment: Assignment,
        order: StartAttempt,
        run: SimulatedAttempt,
        node: int,
    ) -> None:
        assert isinstance(order.work, MapWork)
        assert order.work.calls is not None
        calls = replace(order.work.calls, allowance=Allowance(), pieces_max=0)
        self._outputs_left = order.work.calls.pieces_max
        self._order = order
        self._mapping = replace(order.work, calls=calls)
        self._work = work
        self._assignment = assignment
        self._run = run
        self._node = node
        self._calls_counted = 0

    def hand_over(self, answered: int) -> None:
        """Emit a partial output for the first ``answered`` records, skipping emitted ones."""
        end = self._run.records.start + answered
        if not (self._outputs_left and self._mapping.first < end < self._run.records.stop):
            return
        assert isinstance(self._work, StagedUserWork)
        if isinstance(output := self._compute(replace(self._mapping, last=end), end), MapOutput):
            description = self._work.write_file(msgspec.msgpack.encode(output))
            self._assignment.made_entry(f"{PARTIAL_OUTPUT_FILE}-{self._mapping.first}", description)
            self._mapping = replace(self._mapping, first=end)
            self._outputs_left -= 1

    def last_outcome(self) -> Outcome:
        return self._compute(self._mapping, 0)

    def _compute(self, mapping: MapWork, end: int) -> Outcome:
        output = self._work.outcome(replace(self._order, work=mapping), self._node)
        if not isinstance(output, MapOutput):
            return output
        assert output.kept is not None
        counts = replace(output.counts, calls_started=len(self._run.calls) - self._calls_counted)
        self._calls_counted = len(self._run.calls)
        if end or mapping.first != self._order.attempt.first:
            span = PartSpan(self._order.attempt.task, mapping.first, end)
            kept = replace(output.kept, part=replace(output.kept.part, span=span))
            output = replace(output, kept=kept)
        return replace(output, counts=counts)
