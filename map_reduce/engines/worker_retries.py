"""Retries an attempt on an engine's other workers if its worker might have caused the failure.

The scheduler sees a whole engine as one node, and the engine chooses the worker for each call. A
*site* is the set of workers with the same machine, user, working directory and environment. Copies
of the attempt are submitted in waves of increasing size, and sites that have already tried it
decline. A declining call holds its slot briefly, so that the engine assigns the remaining copies to
other workers.
"""

from __future__ import annotations

import contextlib
import math
import threading
import time
from collections.abc import Sequence
from concurrent.futures import Future, InvalidStateError

import msgspec
from msgspec.structs import replace

from map_reduce.engines import Engine, EngineCall, Returned, host
from map_reduce.errors import ClusterError
from map_reduce.messages import Failed, MapWork, WholeWork
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.tally import find_furthest_record

WAVES_MAX = 30
SURVEY_WAVES_MAX = 5
SURVEY_VALID_S = 60.0
SURVEY_TIMEOUT_S = 600.0


class SiteRegistry:
    """A thread-safe registry of an engine's sites: groups of workers with one environment."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        self._lock = threading.Lock()
        self._seen_s: dict[str, float] = {}
        self._surveyed_s = -math.inf
        self._changed_s = -math.inf

    def record_worker_change(self) -> None:
        """Record that workers have joined or left, which invalidates the known sites."""
        self._changed_s = time.monotonic()

    def record_response(self, site: str) -> None:
        """Record that a site has just responded."""
        self._seen_s[site] = time.monotonic()

    def current(self) -> set[str]:
        """Return the sites that have responded recently. Poll the workers if the list is stale."""
        with self._lock:
            now_s = time.monotonic()
            changed_s = self._changed_s
            if self._surveyed_s < max(now_s - SURVEY_VALID_S, changed_s):
                self._poll_sites()
                self._surveyed_s = now_s
            since_s = max(self._surveyed_s - SURVEY_VALID_S, changed_s)
            return {site for site, seen_s in self._seen_s.copy().items() if seen_s >= since_s}

    def _poll_sites(self) -> None:
        slots: set[bytes] = set()
        for _ in range(SURVEY_WAVES_MAX):
            calls = [EngineCall(host.identify, b"")] * max(1, self._engine.slots)
            for future in self._engine.submit(calls):
                slot = future.result(SURVEY_TIMEOUT_S).told
                slots.add(slot)
                self.record_response(slot.split()[0].decode())
            if len(slots) >= self._engine.slots:
                return


class SiteSearch:
    """Retries a failed attempt on other sites until it succeeds, in a background thread.

    Attributes:
        future: resolves to the result of the successful call, or else to a combined failure for all
            sites. Cancelling it stops the search.
    """

    def __init__(
        self, engine: Engine, sites: SiteRegistry, call: EngineCall, first: host.HostedOutcome
    ) -> None:
        self.future: Future[Returned] = Future()
        self._engine = engine
        self._sites = sites
        self._call = call
        self._first = first
        self._wave: Sequence[Future[Returned]] = ()
        self.future.add_done_callback(lambda future: self._cancel_wave())
        threading.Thread(target=self._run, name="map-reduce-search", daemon=True).start()

    def _cancel_wave(self) -> None:
        for future in self._wave:
            future.cancel()

    def _run(self) -> None:
        # Setting the outcome raises InvalidStateError if the future has been cancelled.
        with contextlib.suppress(InvalidStateError):
            try:
                returned = self._search()
            except BaseException as error:  # noqa: BLE001  an engine can raise anything
                self.future.set_exception(error)
            else:
                self.future.set_result(returned)

    def _search(self) -> Returned:
        assert isinstance(self._first.outcome, Failed)
        failures = {self._first.site: self._first.outcome}
        declined_waves = 0
        while self._sites.current() - failures.keys() and not self.future.cancelled():
            if declined_waves == WAVES_MAX:
                raise ClusterError(
                    "some workers never got the task, which failed on the others: "
                    + self._first.outcome.failure.message
                )
            copies = min(max(1, self._engine.slots), 2**declined_waves)
            self._wave = self._engine.submit([self._copy(tuple(failures))] * copies)
            declined_waves += 1
            for returned in [future.result() for future in self._wave]:
                if not returned.told:
                    # An empty reply means that the site declined the call.
                    continue
                hosted = msgpack_decoder(host.HostedOutcome).decode(returned.told)
                if not (isinstance(hosted.outcome, Failed) and hosted.outcome.is_local):
                    return returned
                failures[hosted.site] = hosted.outcome
                declined_waves = 0
        outcome = replace(self._first, outcome=_merge_failures([*failures.values()]))
        return Returned(msgspec.msgpack.encode(outcome), None)

    def _copy(self, tried: tuple[str, ...]) -> EngineCall:
        """Return a copy of the call that the sites in ``tried`` will decline.

        The copy never requeues records, so it covers all records of the original attempt.
        """
        hosted = msgpack_decoder(host.HostedAttempt).decode(self._call.argument)
        order = hosted.order
        if isinstance(order.work, MapWork | WholeWork):
            order = replace(order, work=replace(order.work, patience_s=math.inf))
        argument = msgspec.msgpack.encode(replace(hosted, order=order, tried=tried))
        return self._call._replace(argument=argument)


def _merge_failures(failures: Sequence[Failed]) -> Failed:
    """Combine the failures of all sites, keeping only the records that failed on every site."""
    unconfirmed = [failed for failed in failures if failed.doubtful]
    if not unconfirmed:
        crashes = {
            failed.suspect: failed for failed in failures if failed.suspect and failed.suspect.sure
        }
        return crashes[find_furthest_record(*crashes)] if crashes else failures[0]
    first, *others = unconfirmed
    common = set(first.doubtful).intersection(*(failed.doubtful for failed in others))
    return replace(first, doubtful=tuple(common))
