"""Finds the bad items in a batch that has failed in a step with ``per_item``.

An error does not always reveal whether an item or the service caused it. So the search starts with
*probes*, which are calls for single items. Only after a probe has succeeded are the other items
bisected, until each bad item is isolated. A batch that has run out of memory needs no probes,
because it can be too large without having a bad item.

A failed call can have changed its items, so the later calls get copies of the originals.
"""

from __future__ import annotations

import math
from collections.abc import Callable, Iterator
from typing import Any

from map_reduce.calls import Retry
from map_reduce.errors import FunctionError, MapError
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.function import FailedItem
from map_reduce.execution.calls.outages import looks_like_outage
from map_reduce.execution.calls.outcomes import RecordCall, is_final, is_job_wide_error
from map_reduce.execution.diagnostics.error_causes import is_allocation_failure, is_file_error
from map_reduce.execution.diagnostics.error_text import exception_chain, format_error
from map_reduce.execution.diagnostics.symptoms import Symptom, diagnose, is_remote_error
from map_reduce.execution.diagnostics.worker_health import HEALTH, Verdict
from map_reduce.execution.failures import RecordLocation, UserCodeFailure
from map_reduce.messages.tally import Skipping

BATCH_PROBES_MAX = 4

FAILED_PROBES_MAX = 8
"""Number of failed probes after which probing is throttled to every fourth batch.

A probe is a call for a single item.
"""


class BadItemSearch:
    """Chooses the calls with which a worker searches failed batches for their bad items.

    Attributes:
        failed_probes: the number of failed probes since the last successful call. The caller resets
            it after a successful batch.
        is_last_node: whether the attempt skips a failed batch, instead of trying another node.
    """

    def __init__(self, retry: Retry | None) -> None:
        self.failed_probes = 0.0
        self.is_last_node = True
        # Ignore a retry policy that covers every exception, because it cannot distinguish service
        # outages from other errors.
        self._retry = retry if retry and retry.on not in (None, Exception) else None

    def can_blame_item(self, error: BaseException | None) -> bool:
        """Return whether a single item can have caused the error.

        The whole exception chain is inspected, because client libraries wrap connection errors.
        """
        if error is None:
            return False
        if is_too_large(error):
            return True
        if is_job_wide_error(error) or self._is_outage(error):
            return False
        # Another node might have a missing file, and ``CulpritSearch`` handles a broken worker.
        if not is_final(error) and not (
            self.is_last_node and diagnose(error).symptom is Symptom.NONE
        ):
            return False
        return not any(
            isinstance(one, ConnectionError | TimeoutError) for one in exception_chain(error)
        )

    def _is_outage(self, error: BaseException) -> bool:
        # Libraries raise their errors about a missing or damaged file as OSError too.
        if is_file_error(error):
            return self._retry is not None and self._retry.covers(error)
        return looks_like_outage(error, self._retry)

    def iter_subset_calls(
        self, batch: BatchCall, originals: Callable[[], list[Any]]
    ) -> Iterator[BatchCall]:
        """Yield calls for subsets of a failed batch. Complete each call before taking the next.

        Args:
            originals: returns copies of the batch's missing items. There must be several.
        """
        rest = batch.missing.copy()
        batch.replace_items(originals())
        if is_too_large(batch.raised):
            yield from self._bisect_batch(batch, rest, originals)
            return
        # Forgive a quarter of a failed probe per batch, so that probing never stops completely.
        self.failed_probes -= 0.25
        for part in rest[:: math.ceil(len(rest) / BATCH_PROBES_MAX)]:
            if self.failed_probes >= FAILED_PROBES_MAX:
                return
            rest.remove(part)
            probe = batch.select([part])
            yield probe
            if probe.error is None:
                self.failed_probes = 0
                yield from self._bisect_batch(batch, rest, originals)
                return
            self.failed_probes += 1

    def _bisect_batch(
        self, batch: BatchCall, parts: list[RecordCall], originals: Callable[[], list[Any]]
    ) -> Iterator[BatchCall]:
        middle = len(parts) // 2
        for half in filter(None, (parts[:middle], parts[middle:])):
            call = batch.select(half)
            yield call
            if len(half) > 1 and self.can_blame_item(call.raised):
                batch.replace_items(originals())
                yield from self._bisect_batch(batch, half, originals)


def is_too_large(error: BaseException | None) -> bool:
    """Return whether a call has run out of memory in this process, so a smaller one can succeed."""
    chain = [*exception_chain(error)]
    if error is None or not is_allocation_failure(error) or any(map(is_remote_error, chain)):
        return False
    return any(isinstance(one, MemoryError) for one in chain) or not is_job_wide_error(error)


def conclude_search(batch: BatchCall) -> None:
    """Set the outcome of a searched batch from the outcomes of its items."""
    failed = [part for part in batch.missing if type(part.result) is FailedItem]
    too_large = [part for part in failed if is_too_large(part.result.error)]
    if len(too_large) == len(batch.missing) > 1:
        error = FunctionError(
            f"each of a batch's {len(too_large):,} items has run out of memory, even alone, so "
            "they do not count as bad records. Check whether another process fills the memory, or "
            "whether the function keeps the data of earlier calls"
        )
        error.__cause__ = batch.error
        batch.error = error
        return
    for part in too_large:
        # A MemoryError would end the attempt, and a later attempt would skip the whole batch.
        if is_job_wide_error(part.result.error):
            part.result = FailedItem(MapError(format_error(part.result.error)))
    batch.keep_good_parts()


class CulpritSearch:
    """Finds the item of a batch that breaks workers, which takes several attempts.

    The first attempt fails at the batch. The second calls single items until one breaks its worker.
    Later attempts omit that item.

    Attributes:
        batches_left: the number of batches whose items still have to be called one by one.
        culprit: the failure of the item that can have broken this worker.
    """

    def __init__(self, skipping: Skipping, concurrency: int) -> None:
        self.batches_left = skipping.broken_workers + concurrency if skipping.broken_workers else 0
        self.culprit: UserCodeFailure | None = None
        self._known = {one.position: one.bad for one in skipping.known if one.phase == "item"}

    def omit_known(self, batch: BatchCall) -> bool:
        """Fail the items that broke earlier workers. Return True if no other items remain."""
        if not self._known:
            return False
        for index, part in enumerate(batch.parts):
            if bad := self._known.get(_item_position(batch, index)):
                part.set_substitute_result(FailedItem(MapError(bad.error)))
        return batch.restrict_to([part for part in batch.missing if not part.is_restored])

    def iter_single_calls(self, batch: BatchCall) -> Iterator[BatchCall]:
        """Yield a call for each missing item. Complete each call before taking the next."""
        self.batches_left -= 1
        for part in batch.missing:
            call = batch.select([part])
            yield call
            if call.error is None:
                continue
            match HEALTH.judge(call.error, is_fatal=is_job_wide_error(call.error), can_move=False):
                case Verdict.BLAME_RECORD if call.raised is not None:
                    self._blame(batch, call)
                case _:
                    batch.error = call.error
                    return
        batch.restrict_to([])

    def abort_batch(self, batch: BatchCall, subset: BatchCall) -> None:
        """Leave a batch to a new worker, because a subset has declared this one broken."""
        HEALTH.mark_inconclusive(subset.error)
        batch.error = subset.error
        if len(subset.missing) == 1:
            self._blame(batch, subset)

    def _blame(self, batch: BatchCall, single: BatchCall) -> None:
        position = _item_position(batch, batch.parts.index(single.missing[0]))
        location = RecordLocation("item", position, "an item of a batch", "")
        self.culprit = UserCodeFailure(MapError, "", original=single.error, location=location)


def check_failed_batch(batch: BatchCall) -> None:
    """Make a batch's failure inconclusive if one of its items can have broken the worker."""
    for part in batch.missing:
        if type(part.result) is FailedItem and HEALTH.can_break_worker(part.result.error):
            batch.error = part.result.error
            HEALTH.mark_inconclusive(batch.error)
            return


def _item_position(batch: BatchCall, index: int) -> int:
    return batch.number << 32 | index
