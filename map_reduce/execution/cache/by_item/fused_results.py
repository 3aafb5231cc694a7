"""Finds and stores the results of a fused ``with_column`` or ``map_batches(per_item=True)``.

Such a step declares that a result depends only on its item. So unlike a memo, it stores every
result, and equal items can share one. Its rows and lookups are those of a step with call limits.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from typing import Any

import msgspec

from map_reduce.counters import Counter, Origin
from map_reduce.execution.batches import NO_ORIGIN_UNIT
from map_reduce.execution.cache.by_item.memo import AttemptLog, WatchedCall
from map_reduce.execution.calls.call_files import CallFileRecorder
from map_reduce.execution.calls.changed_files import FileCheck
from map_reduce.execution.calls.function import ManagedFunction
from map_reduce.execution.calls.journal import JournalWriter
from map_reduce.execution.calls.lookup_channel import LookupChannel
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.calls.previous_outcomes import CallOutcomeRestorer
from map_reduce.execution.files.file_log import pass_on, paused
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.cache import CachedFunction
from map_reduce.messages.calls import CallLimits, FileRules
from map_reduce.messages.item_cache import ItemQuery
from map_reduce.plan.plan import CallItems


class FusedResults:
    """The cached results of one step, as one attempt uses them.

    Attributes:
        journal: holds the new results until they are passed to the node.
        files: checks the files of the stored results.
    """

    def __init__(
        self,
        step: CallItems,
        cached: CachedFunction,
        tokens: ObjectTokens,
        digester: ItemDigester,
        log: AttemptLog,
        journal: JournalWriter,
    ) -> None:
        rules = FileRules(has_version=cached.has_version)
        channel = LookupChannel(
            log.tracker,
            lambda keys: msgspec.msgpack.encode(ItemQuery(cached.key, b"", 0, [], [], keys)),
        )
        self.journal = journal
        self.files = FileCheck(rules)
        self._label = step.label
        self._log = log
        self._earlier = CallOutcomeRestorer(
            ManagedFunction(step.function, None),
            None,
            channel.find if cached.has_results else None,
            tokens,
            has_cache=True,
            digester=digester,
            has_old_results=channel.has_old_results,
            files=self.files,
        )
        limits = CallLimits(cache_key=cached.key, files=rules)
        self._recorder = CallFileRecorder(limits, step.function, spreads=False)

    def restore(self, call: RecordCall) -> None:
        """Give a call's items their cached results, and repeat the effects of these results."""
        log = self._log
        # For a batch, this is the location of its last record. It tells equal items apart.
        path, unit, number = log.tracker.locate()
        call.origin = Origin(path, number)
        call.has_origin = unit != NO_ORIGIN_UNIT and not self._label.follows_batch
        for part in call.list_items():
            part.origin = call.origin
        with paused():
            deque(self._earlier.restore(deque([call])), maxlen=0)
        self.journal.set_tokens(self._earlier.list_tokens())
        found = [one for one in call.list_items() if one.is_restored or call.is_restored]
        for part in found:
            for name, amount in part.counters.items():
                Counter(name).add(amount)
            log.tracker.was_origin_queried |= part.needs_origin
        log.add_found(self._label.text, [part.answer_id for part in found if part.answer_id])
        self._use(found)
        if call.is_restored:
            self._add_rows(call)

    def run(self, call: RecordCall, invoke: Callable[[], tuple[Any, BaseException | None]]) -> None:
        """Conclude a call with the outcome of ``invoke``, and record what else it has done."""
        watched = WatchedCall(self._log, self._recorder.create_log(call))
        outcome = watched.run(invoke)
        call.counters = watched.counts
        call.needs_origin = watched.needs_origin
        call.conclude(*outcome)
        self._recorder.finish(watched.files, call)

    def store(self, call: RecordCall) -> None:
        """Store the results of a successful call."""
        self._use(call.list_called_items())
        self._add_rows(call)

    def _use(self, parts: list[RecordCall]) -> None:
        """Make the attempt's output depend on the files of some results."""
        pass_on([state for part in parts for state in part.files])
        # Another run's later steps could see a change, which only some of the rows have.
        self._log.is_storable &= not any(part.changes_item for part in parts)

    def _add_rows(self, call: RecordCall) -> None:
        rows = call.to_rows()
        for row in rows:
            self.journal.add(row)
        self._log.on_new(sum(len(row.pickled) for row in rows))
