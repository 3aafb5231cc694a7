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

from map_reduce.messages.base import No
from map_reduce.messages.loops import LinkCleared, LoopEvent
from map_reduce.messages.work import AttemptId
from map_reduce.workers.call_channel import LaneLink

if TYPE_CHECKING:
    from map_reduce.scheduling.loops.journals import LoopJournals
    from map_reduce.scheduling.loops.lookups import LoopLookups

log = logging.getLogger("map_reduce.loops.lent_loop")


class LentLoop:
    """The attempts, files and events of one link.

    Attributes:
        last_seen_s: when its script was last known to be there; infinite while it is absent.
        unstored: the numbers of the events whose answers are on their way into the cache.
        cleared: the answer after the last event, once the node has cleared the link.
        results: those of the events of a cleared link, by their names.
        kept_bytes: the size of these events and results.
    """

    def __init__(self, job_id: str, link: int) -> None:
        self.job_id = job_id
        self.link = link
        self.last_seen_s = time.monotonic()
        self.ordering = threading.Lock()  # held while orders are executed
        self.ordered = 0
        self.refusal: No | None = None  # the answer to all requests, once an order has failed
        self.attempts: dict[AttemptId, LaneLink | None] = {}
        self.has_lanes = False
        self.files: dict[str, Path] = {}
        self.journals: LoopJournals | None = None  # once it has a lane with a cache
        self.lookups: LoopLookups | None = None  # if that cache has answers
        self.received = 0
        self.events: deque[tuple[LoopEvent, list[str]]] = deque()  # with the names of their results
        self.unstored: set[int] = set()
        self.cleared: LinkCleared | None = None
        self.results: dict[str, bytes] = {}
        self.kept_bytes = 0

    @property
    def ready(self) -> int:
        """The number of the first event that the script cannot get yet."""
        return min(self.unstored, default=self.received + len(self.events))

    def drop_events(self) -> None:
        """Keep nothing for the script's return. It then has to repeat these calls."""
        self.events.clear()
        self.cleared = LinkCleared()
        self.results = {}
        self.kept_bytes = 0

    def count_calls(self) -> LinkCleared:
        """Return how many calls the lanes have begun that have not ended."""
        lanes = ((id_, link) for id_, link in self.attempts.items() if link is not None)
        return LinkCleared(tuple((id_, link.final_calls) for id_, link in lanes))


def load_results(
    events: Iterable[LoopEvent], files: dict[str, Path], bytes_max: int
) -> tuple[dict[str, bytes], int] | None:
    """Return the contents of the files, and their size together with that of the events; None if
    that is too large, or a file cannot be read."""
    try:
        size_bytes = sum(len(msgspec.msgpack.encode(event)) for event in events)
        size_bytes += sum(path.stat().st_size for path in files.values())
        if size_bytes <= bytes_max:
            return {name: path.read_bytes() for name, path in files.items()}, size_bytes
    except OSError as error:
        log.info("the results of a loop could not be kept for its script: %s", error)
    return None
