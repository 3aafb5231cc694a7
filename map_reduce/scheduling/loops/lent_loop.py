"""Holds a node's state for one link of a loop. The lender's lock protects it."""

from __future__ import annotations

import logging
import threading
import time
from collections import deque
from collections.abc import Iterable
from pathlib import Path
from typing import TYPE_CHECKING

import msgspec

from map_reduce.messages.base import Rejected
from map_reduce.messages.loops import LinkCleared, LoopEvent
from map_reduce.messages.work import AttemptId
from map_reduce.workers.call_channel import CallStreamLink

if TYPE_CHECKING:
    from map_reduce.scheduling.loops.journals import LoopJournals
    from map_reduce.scheduling.loops.lookups import LoopLookups

log = logging.getLogger(__name__)


class LentLoop:
    """A node's attempts, files and events for one link between a loop's script and the node.

    Attributes:
        last_seen_s: when the script was last known to be connected, or infinity while it is absent.
        unstored: the sequence numbers of the events whose call results are still being cached.
        cleared: the response to send after the last event, once the node has cleared the link.
        results: the result files of a cleared link's events, loaded into memory, by name.
        kept_bytes: the total size of a cleared link's events and results.
    """

    def __init__(self, job_id: str, link: int) -> None:
        self.job_id = job_id
        self.link = link
        self.last_seen_s = time.monotonic()
        self.ordering = threading.Lock()  # held while the script's commands are executed
        self.ordered = 0
        # The response to all further requests, once a command has failed.
        self.refusal: Rejected | None = None
        self.attempts: dict[AttemptId, CallStreamLink | None] = {}
        self.has_call_streams = False
        self.files: dict[str, Path] = {}
        # Created when the first cached call stream starts.
        self.journals: LoopJournals | None = None
        # Created only if the cache already has results for the loop.
        self.lookups: LoopLookups | None = None
        self.received = 0
        # Unacknowledged events, each with the names of its result files.
        self.events: deque[tuple[LoopEvent, list[str]]] = deque()
        self.unstored: set[int] = set()
        self.cleared: LinkCleared | None = None
        self.results: dict[str, bytes] = {}
        self.kept_bytes = 0

    @property
    def ready(self) -> int:
        """The sequence number of the first event that the script cannot fetch yet."""
        return min(self.unstored, default=self.received + len(self.events))

    def drop_events(self) -> None:
        """Discard the buffered events and results. If the script returns, it repeats the calls."""
        self.events.clear()
        self.cleared = LinkCleared()
        self.results = {}
        self.kept_bytes = 0

    def count_calls(self) -> LinkCleared:
        """Return the number of calls that each unfinished call stream has started."""
        lanes = ((id_, link) for id_, link in self.attempts.items() if link is not None)
        return LinkCleared(tuple((id_, link.final_call_count) for id_, link in lanes))


def load_results(
    events: Iterable[LoopEvent], files: dict[str, Path], bytes_max: int
) -> tuple[dict[str, bytes], int] | None:
    """Read result files into memory, and return them with the total size of the files and events.

    Return None if that size exceeds ``bytes_max``, or if a file cannot be read.
    """
    try:
        size_bytes = sum(len(msgspec.msgpack.encode(event)) for event in events)
        size_bytes += sum(path.stat().st_size for path in files.values())
        if size_bytes <= bytes_max:
            return {name: path.read_bytes() for name, path in files.items()}, size_bytes
    except OSError as error:
        log.info("the results of a loop could not be kept for its script: %s", error)
    return None
