"""Calls the function of a ``with_column`` or ``map_batches(per_item=True)`` inside a fused chain.

Without call limits, nothing has to be scheduled, so the chain's own thread makes each call::

    rows ─▶ arguments ─▶ cached results ─▶ call ─▶ search a failed batch ─▶ rows with results

The step reports each failed row itself, because the row can still get a default, and the other rows
of its batch stay. An error that it cannot report is raised as in any other step. The chain then
tries the rows one by one, or leaves them to another worker (``skipping/batch_runner.py``).
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from typing import Any

from map_reduce.counters import Origin
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.batch_search import BadItemSearch, conclude_search
from map_reduce.execution.calls.function import FailedItem
from map_reduce.execution.calls.item_changes import ChangeRule, ResultWatch
from map_reduce.execution.calls.outages import StreakWatch
from map_reduce.execution.calls.outcomes import RecordCall, is_final
from map_reduce.execution.diagnostics.error_frames import release_call_frames
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.failures import OrderDependenceError
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.pipeline.result_rules import build_items, make_picker
from map_reduce.execution.pipeline.staged_functions import CallCache
from map_reduce.execution.shuffle.serialization import SCALARS, dumps
from map_reduce.execution.step_failures import CallReport, StepFailure
from map_reduce.pickling.objects import is_pickled_as_list
from map_reduce.plan import plan
from map_reduce.util.native import kinds_of

_UNKNOWN_ORIGIN = Origin("", None)


class FusedStep:
    """What a worker keeps about a step between the tasks of its stage."""

    def __init__(self, call: plan.CallItems, changes: ChangeRule | None) -> None:
        self.call = call
        self.changes = changes
        self.search = BadItemSearch(None)
        self.streak = StreakWatch()
        self.results = ResultWatch(call.label.text)


class FusedCalls:
    """The function of a step in one chain. It returns the step's items for a row or a batch.

    Args:
        function: the step's function, inside its order check.
        trace: runs a function for the row or batch, so that a crash can be attributed to it.

    Attributes:
        count: the step's count in the chain, which must be set before the first call.
    """

    def __init__(
        self,
        step: FusedStep,
        function: Callable[[Any], Any],
        cache: CallCache | None,
        trace: Callable[[Any, Callable[[Any], Any], Any], Any],
    ) -> None:
        self.count = StepCount(step.call.label)
        self._step = step
        self._function = function
        self._cache = cache
        self._trace = trace
        self._pick = make_picker(step.call)
        self._is_batched = step.call.policy.per_item
        # A later run can have other steps, so the cache needs to know all changes.
        is_needed = step.changes is not None and (cache is not None or step.changes.can_lose())
        self._changes = step.changes if is_needed else None

    def __call__(self, given: Any) -> list[Any]:
        step = self._step
        call: RecordCall
        if self._is_batched:
            rows = given
            # The function gets its own list, which it can empty.
            call = BatchCall(0, _UNKNOWN_ORIGIN, self._copy(self._pick([*rows])))
        else:
            rows = [given]
            call = RecordCall(0, _UNKNOWN_ORIGIN, self._copy(self._pick(given)))
        if self._cache is not None:
            self._cache.restore(call)
        if not call.is_restored:
            self._call(call, given)
        parts = call.list_items()
        if call.error is None:
            results = call.result if self._is_batched else [call.result]
            step.streak.add_success()
            step.search.failed_probes = 0
        else:
            rows = self._find_bad_rows(call, rows)
            results = [_get_result(part, call.error) for part in parts]
            self._report(rows, results)
        if self._changes is not None and (error := self._changes.find_lost_change(parts)):
            raise error
        if error := step.results.add(call.result):
            raise error
        return build_items(step.call.rule, rows, results)

    def _copy(self, argument: Any) -> Any:
        """Return a copy if the row is passed on, since a cached or failed call must not change it.

        A view or an alias could also carry the change into other columns and rows.
        """
        kinds = kinds_of(argument) if self._is_batched else {type(argument)}
        is_safe = self._step.changes is None or kinds <= SCALARS
        return argument if is_safe else pickle.loads(dumps(argument))

    def _call(self, call: RecordCall, given: Any) -> None:
        """Call the user's function for the items that have no result, and cache its results."""
        rule = self._changes
        parts = call.list_called_items() if rule else ()
        watched = [
            (one, rule.outline(one.item)) for one in parts if rule and type(one.item) not in SCALARS
        ]
        skipper = self.count.skipper
        counters = {} if skipper is None else skipper.counters
        before = counters.copy()
        self.count.has_moved = True
        if self._cache is None:
            call.conclude(*self._invoke(call, given))
        else:
            self._cache.run(call, lambda: self._invoke(call, given))
        if call.error is not None:
            counters.clear()
            counters.update(before)
            return
        for one, outline in watched:
            assert rule is not None
            rule.record_changes(one, outline)
        if self._cache is not None:
            self._cache.store(call)

    def _invoke(self, call: RecordCall, given: Any) -> tuple[Any, BaseException | None]:
        try:
            return self._trace(given, self._run_function, call.item), None
        except BaseException as error:
            if self.count.skipper is None or isinstance(error, OrderDependenceError):
                raise
            return None, error

    def _run_function(self, argument: Any) -> Any:
        result = self._function(argument)
        return [*result] if is_pickled_as_list(type(result)) else result

    def _find_bad_rows(self, call: RecordCall, rows: list[Any]) -> list[Any]:
        """Give each item of a failed batch its own outcome. Return the rows as they were."""
        skipper = self.count.skipper
        if skipper is None or not isinstance(call, BatchCall):
            return rows
        search = self._step.search
        if len(rows) > 1:
            _raise_if_worker_is_suspect(call.error)
            rows = skipper.restore_batch()
        if not search.can_blame_item(call.raised):
            return rows
        release_call_frames(call.error)
        missing = [at for at, part in enumerate(call.parts) if not part.is_restored]

        def restore() -> list[Any]:
            originals = self._pick(skipper.restore_batch())
            return [originals[at] for at in missing]

        for subset in search.iter_subset_calls(call, restore) if len(missing) > 1 else ():
            self._call(subset, rows)
            _raise_if_worker_is_suspect(subset.error)
            release_call_frames(subset.error)
        conclude_search(call)
        return rows

    def _report(self, rows: list[Any], results: Sequence[Any]) -> None:
        """Report the failed rows as bad records, or raise the error if that is not possible."""
        step = self._step
        count = self.count
        failed = [(at, one.error) for at, one in enumerate(results) if type(one) is FailedItem]
        if len(failed) < len(rows):
            step.streak.add_success()
        for at, error in failed:
            # A failed batch extends the streak only once, whatever its length.
            on_final = step.streak.add_failure if at == 0 and len(failed) == len(rows) else None
            report = CallReport(at, plan.has_default(step.call), is_final(error), on_final)
            item = [rows[at]] if self._is_batched else rows[at]
            if count.skipper is None or not count.skipper.skip(
                StepFailure(count.label, item, error, call=report), count.level
            ):
                raise error


def _get_result(part: RecordCall, error: BaseException | None) -> Any:
    """Return an item's result. ``error`` is that of its call, unless a search has cleared it."""
    return part.result if error is None or part.is_restored else FailedItem(error)


def _raise_if_worker_is_suspect(error: BaseException | None) -> None:
    """Raise an error after which further calls in this process could not identify a bad item."""
    if error is not None and (HEALTH.is_declared(error) or HEALTH.can_break_worker(error)):
        raise error
