"""Finds the bad items in a batch that has failed in a step with ``per_item``.

An error does not always reveal whether an item or the service caused it. So the search starts with
*probes*, which are calls for single items. Only after a probe has succeeded are the other items
bisected, until each bad item is isolated.
"""

from __future__ import annotations

import math
from collections.abc import Iterator

from map_reduce.calls import Retry
from map_reduce.execution.calls.batch_calls import BatchCall
from map_reduce.execution.calls.outages import looks_like_outage
from map_reduce.execution.calls.outcomes import RecordCall, is_final
from map_reduce.execution.error_text import exception_chain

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
    """

    def __init__(self, retry: Retry | None) -> None:
        self.failed_probes = 0.0
        # Ignore a retry policy that covers every exception, because it cannot distinguish service
        # outages from other errors.
        self._retry = retry if retry and retry.on not in (None, Exception) else None

    def can_blame_item(self, error: BaseException | None) -> bool:
        """Return whether a single item can have caused the error.

        The whole exception chain is inspected, because client libraries wrap connection errors.
        """
        if error is None or not is_final(error) or looks_like_outage(error, self._retry):
            return False
        return not any(
            isinstance(one, ConnectionError | TimeoutError) for one in exception_chain(error)
        )

    def iter_subset_calls(self, batch: BatchCall) -> Iterator[BatchCall]:
        """Yield calls for subsets of a failed batch. Complete each call before taking the next."""
        rest = batch.missing.copy()
        if len(rest) == 1:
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
                yield from self._bisect_batch(batch, rest)
                return
            self.failed_probes += 1

    def _bisect_batch(self, batch: BatchCall, parts: list[RecordCall]) -> Iterator[BatchCall]:
        middle = len(parts) // 2
        for half in filter(None, (parts[:middle], parts[middle:])):
            call = batch.select(half)
            yield call
            if len(half) > 1 and self.can_blame_item(call.raised):
                yield from self._bisect_batch(batch, half)
