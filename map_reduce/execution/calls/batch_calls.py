"""Defines the call for a batch with one result per item, where each result is cached separately."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

from map_reduce.execution.calls.function import DryRunPlaceholder, FailedItem
from map_reduce.execution.calls.journal import JournalRow
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.diagnostics.error_causes import reject_result
from map_reduce.util.library_values import is_arrow_scalar
from map_reduce.util.plurals import format_count


@dataclass(eq=False)
class BatchCall(RecordCall):
    """The call for a batch of ``map_batches(per_item=True)``.

    The user's function receives only the items that have no earlier result.

    Attributes:
        parts: a :class:`RecordCall` for each item.
        missing: the parts that have no result in any journal.
        raised: the batch's error if the function raised it, but not if validating the results did.
    """

    parts: list[RecordCall] = field(init=False)
    missing: list[RecordCall] = field(init=False)
    raised: BaseException | None = None

    def __post_init__(self) -> None:
        self.parts = self.missing = [RecordCall(self.number, self.origin, one) for one in self.item]

    def restrict_to(self, missing: list[RecordCall]) -> bool:
        """Limit the batch to the items in ``missing``. Return True if no items remain to be
        called."""
        self.missing = missing
        self.item = [part.item for part in missing]
        if not missing:
            self.conclude([], None)
            self.is_cached = all(part.is_cached for part in self.parts)
        return not missing

    def select(self, parts: list[RecordCall]) -> BatchCall:
        """Return a new call for some of the batch's missing items. Its outcome applies to them."""
        call = BatchCall(self.number, self.origin, [], self.digest, set_seeds=self.set_seeds)
        call.check_draws = self.check_draws
        call.has_origin = self.has_origin
        call.restrict_to(parts)
        return call

    def replace_items(self, items: list[Any]) -> None:
        """Use these objects for the missing items in the calls that :meth:`select` returns."""
        for part, item in zip(self.missing, items, strict=True):
            part.item = item

    def keep_good_parts(self) -> None:
        """Keep the successful results of a failed batch and clear its error, if there are any."""
        if not all(type(part.result) is FailedItem for part in self.parts):
            self.restrict_to([])

    def set_substitute_result(self, result: Any) -> None:
        for part in self.missing:
            part.set_substitute_result(result)
        self.is_restored = self.restrict_to([])

    def split_result(self, whole: RecordCall) -> bool:
        """Adopt a batch result that was cached without ``per_item``. Return False if invalid."""
        self.counters = whole.counters
        self.needs_origin = whole.needs_origin
        for part in self.missing:
            part.files = whole.files
        self.conclude(whole.result, None)
        self.is_cached = self.error is None
        self.error = None
        self.answer_id = whole.answer_id if self.is_cached else 0
        return self.is_cached

    def conclude(self, result: Any, error: BaseException | None) -> None:
        self.result = None
        self.error = error
        self.raised = error
        if error is not None:
            for part in self.missing:
                part.result = FailedItem(error)
            return
        try:
            results = self._list_results(result)
        except Exception as invalid:  # noqa: BLE001  any error becomes the batch's outcome
            self.error = reject_result(invalid)
            return
        for index, (part, own) in enumerate(zip(self.missing, results, strict=True)):
            if part.is_restored:
                continue
            part.result = own
            part.needs_origin = self.needs_origin
            # Distribute each counter evenly, so that the parts add up to the exact amount.
            part.counters = {
                name: (amount + index) // len(results) for name, amount in self.counters.items()
            }
        self.result = _unwrap_arrow_scalars([part.result for part in self.parts])
        self.counters = {}
        for part in self.parts:
            for name, amount in part.counters.items():
                self.counters[name] = self.counters.get(name, 0) + amount

    def _list_results(self, result: Any) -> list[Any]:
        # Imported lazily, because only pipelines need it.
        from map_reduce.execution.operations.result_reader import iterate_results

        results = list(iterate_results(result))
        if len(results) != len(self.missing):
            raise ValueError(
                f"the function got {format_count(len(self.missing), 'item')} and returned "
                f"{len(results):,}. With per_item or dedupe, it must return one result for each "
                "item, in the same order"
            )
        return results

    def list_items(self) -> list[RecordCall]:
        # The call for a subset has no parts of its own.
        return self.parts or self.missing

    def list_called_items(self) -> list[RecordCall]:
        return self.missing

    def count_failed(self) -> int:
        return super().count_failed() or sum(type(part.result) is FailedItem for part in self.parts)

    def count_cached(self) -> int:
        return super().count_cached() or sum(part.is_cached for part in self.parts)

    def list_result_ids(self) -> list[int]:
        return [call.answer_id for call in (self, *self.parts) if call.answer_id]

    def to_rows(self) -> list[JournalRow]:
        if type(self.result) is DryRunPlaceholder:
            return []
        # A failed batch, or a batch without a digest, is not cached, so journal it as one row.
        if self.error is not None or not self.digest:
            return super().to_rows()
        # Attach the printed output to only one row, so that it is shown only once.
        if self.missing:
            self.missing[0].printed = self.printed
        converted = (part for part in self.parts if part.is_converted)
        unstored = dict.fromkeys([*self.missing, *converted])
        rows = [row for part in unstored for row in part.to_rows()]
        self.size_bytes += sum(part.size_bytes for part in self.missing)
        return rows


def _unwrap_arrow_scalars(results: list[Any]) -> list[Any]:
    """Convert Arrow scalars to Python values. Releases up to 0.11.0 cached an array's scalars."""
    kinds = {*filter(is_arrow_scalar, {*map(type, results)})}
    return [one.as_py() if type(one) in kinds else one for one in results] if kinds else results
