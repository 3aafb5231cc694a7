"""Finds the cached results for call stream items whose digests only a worker can compute.

Call results are cached under the digest of the worker's copy of an item. Unless the item consists
of built-in types, the script cannot compute that digest, and sends its own digest instead. The call
stream stores a *link* from the script's digest to the worker's, so that the script can find the
result without a worker in later runs.

The script also leaves an item to the call stream if it cannot confirm the files of its results.
"""

from __future__ import annotations

import logging
import os
import pickle
from collections.abc import Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any

from map_reduce.execution.calls.journal import JournalRow, make_result_id
from map_reduce.execution.calls.lookup_channel import LookupChannel
from map_reduce.execution.calls.outcomes import RecordCall
from map_reduce.execution.loops.call_results import ReceivedItem
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.shuffle.serialization import dumps
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.base import ObjectTokens
from map_reduce.messages.call_cache import UNCHECKED_DIGEST, CallResultKey, is_script_digest
from map_reduce.messages.call_streams import FeedCallStream
from map_reduce.messages.calls import CallLimits
from map_reduce.pickling import markers

if TYPE_CHECKING:
    from map_reduce.fingerprints.items import ItemDigester

log = logging.getLogger(__name__)


def read_item(fed: ReceivedItem, loop: LoopFunction) -> Any:
    """Unpickle an item for its call.

    If the item's digest is needed, it is converted to the form that it would have in a pipeline's
    call stage, where iterators and dict views have become lists.

    Raises:
        InputUnreadableError: the item cannot be unpickled.
    """
    item = fed.read().values[0]
    if not (loop.dedupes or is_script_digest(fed.item.digest)):
        return item
    try:
        return pickle.loads(dumps(item))
    except MemoryError:
        raise
    except Exception as error:  # noqa: BLE001  user classes can raise anything
        log.info("cannot serialize item %d again; using its original bytes: %r", fed.number, error)
        return fed.read().values[0]


class LinkedCall(RecordCall):
    """The call for one item of a call stream.

    If ``script_digest`` is set, the journal also gets a row that links that digest to the result.
    """

    script_digest = b""

    def to_rows(self) -> list[JournalRow]:
        rows = super().to_rows()
        if not (self.script_digest and (rows or self.is_cached)):
            return rows
        # The link is valid for any origin, because the result itself records whether it depends on
        # the origin.
        link = JournalRow(
            self.number,
            self.script_digest,
            self.origin_digest,
            needs_origin=False,
            has_failed=False,
            pickled=self.digest,
            counters={},
            printed=[],
            answer_id=make_result_id(os.urandom(16)),
        )
        return [link, *rows]


class CallLinker:
    """Digests a call stream's items, and requests their cached results from the node.

    Attributes:
        file_change: as in ``Tally``.
    """

    def __init__(
        self, loop: LoopFunction, tracker: ProgressTracker, limits: CallLimits, *, has_answers: bool
    ) -> None:
        self._limits = limits
        self.file_change = ""
        if loop.marker_tokens is None:
            loop.marker_tokens = frozenset(markers.TOKENS.values())
        self._known_markers = loop.marker_tokens
        self._loop = loop
        self._has_answers = has_answers
        self._channel = LookupChannel(tracker)
        self._tokens: ObjectTokens = ()
        self._digester: ItemDigester | None = None

    def link(self, feed: FeedCallStream, calls: Sequence[LinkedCall]) -> None:
        """Replace the script's digests in ``calls`` with this worker's, and load cached results.

        Raises:
            OSError: the node cannot read the cache.
            ConfigError: see ``FileCheck.resolve``.
        """
        if feed.tokens is not None:
            self._tokens = feed.tokens
        if not (calls := [call for call in calls if is_script_digest(call.digest)]):
            return
        digester = self._digester = self._digester or self._make_digester()
        missing = {}
        for call in calls:
            values = self._loop.list_key_values(call.number, call.item)
            if call.digest != UNCHECKED_DIGEST:
                call.script_digest = call.digest
            call.digest = digester.digest(values)
            if self._has_answers and not call.is_restored:
                missing[call] = values
        digester.warn_if_unknown()
        # An EOFError means that the call stream has ended, so another stream will get the items.
        with suppress(EOFError):
            self._look_up([(call, call.digest, values) for call, values in missing.items()])
            if digester.unknown and self._channel.has_old_results():
                from map_reduce.migrations.item_digests import digest_unregistered

                self._look_up(
                    [
                        (call, digest, ())
                        for call, values in missing.items()
                        if not call.is_cached
                        and (digest := digest_unregistered(digester, values, self._known_markers))
                    ]
                )

    def close(self) -> None:
        """Interrupt a pending lookup. Call this from another thread."""
        self._channel.close()

    def _make_digester(self) -> ItemDigester:
        # Imported lazily, because few loops need it.
        from map_reduce.fingerprints.items import ItemDigester

        return ItemDigester(with_code=not self._loop.has_version)

    def _look_up(self, wanted: list[tuple[LinkedCall, bytes, Sequence[Any]]]) -> None:
        """Load the cached result, if any, for each ``(call, digest, digested values)``."""
        # Imported lazily, because few loops need it.
        from map_reduce.execution.calls import cached_results, changed_files

        limits = self._limits
        files = changed_files.FileCheck(limits.files, limits.cache_key, limits.step)
        # Use a separate digester, so that this process's tokens do not conflict with the script's.
        find = self._channel.find
        digester = self._make_digester()
        lookup = cached_results.CallResultLookup(
            find,
            digester,
            self._tokens,
            pickle.loads,
            self._digester,
            has_old_results=self._channel.has_old_results,
            files=files,
        )
        queries = [
            cached_results.CacheQuery(CallResultKey(digest, call.origin_digest), values)
            for call, digest, values in wanted
        ]
        while queries:
            results = lookup.look_up(queries)
            for (call, _, _), found in zip(wanted, results, strict=False):
                if found is not None:
                    call.set_cached_result(found)
                    # The result may have been found under the digest of another form of the item.
                    if not call.is_converted:
                        call.digest = found.digest
            del wanted[: len(results)], queries[: len(results)]
        self.file_change = self.file_change or files.change
