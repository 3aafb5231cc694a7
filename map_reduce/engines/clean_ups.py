"""Notifies an engine's workers that a job has finished, and collects their clean-ups' outcomes.

The engine chooses the worker for each call. So the notification is submitted in waves, with one
copy for each slot, until each host that needs it has replied. The outcome is recorded in the
script's own log (``workers/clean_up_log.py``), where the action waits for it.
"""

from __future__ import annotations

import logging
import threading
import time
from concurrent.futures import CancelledError, as_completed

from msgspec.structs import replace

from map_reduce.engines import Engine, EngineCall, host
from map_reduce.messages import CleanUpStatus, MapOutput, Outcome, ReduceOutput
from map_reduce.messages.base import msgpack_decoder
from map_reduce.messages.timeouts import CLUSTER_SILENT_S
from map_reduce.workers.clean_up_log import CLEAN_UPS, describe_loss
from map_reduce.workers.frames import CLEAN_UP_S_MAX

log = logging.getLogger(__name__)

WAIT_S_MAX = CLEAN_UP_S_MAX + CLUSTER_SILENT_S / 2
"""Time after which a host counts as lost. It is shorter than the time that the action waits."""

MISSED_WAVES_MAX = 5
"""Number of waves without a reply after which hosts that hold no data are no longer awaited."""


class EngineCleanUps:
    """The pending clean-ups on an engine. Only the thread of its pool calls the methods."""

    def __init__(self, engine: Engine) -> None:
        self._engine = engine
        # For each job, the hosts whose workers need a clean-up, and whether these hold data.
        self._hosts: dict[str, dict[str, bool]] = {}

    def register(self, job_id: str, hosted: host.HostedOutcome) -> Outcome:
        """Record an attempt's need for a clean-up. Return its outcome, marked for this process."""
        outcome = hosted.outcome
        if not isinstance(outcome, MapOutput | ReduceOutput) or not outcome.tally.clean_ups:
            return outcome
        holds_data = any(log_id for _, log_id in outcome.tally.clean_ups)
        # A host in this process writes to the script's log itself.
        if hosted.host != host.get_id():
            if job_id not in self._hosts:
                CLEAN_UPS.add_pending(job_id)
            hosts = self._hosts.setdefault(job_id, {})
            hosts[hosted.host] = hosts.get(hosted.host, False) or holds_data
        mark = "of the engine", CLEAN_UPS.id if holds_data else ""
        return replace(outcome, tally=replace(outcome.tally, clean_ups=(mark,)))

    def end_job(self, job_id: str) -> None:
        """Start the clean-ups of a finished job, without waiting for them."""
        host.HOST.end_job(job_id)
        if hosts := self._hosts.pop(job_id, None):
            threading.Thread(
                target=self._notify, args=(job_id, hosts), name="map-reduce-clean-up", daemon=True
            ).start()

    def _notify(self, job_id: str, hosts: dict[str, bool]) -> None:
        decode = msgpack_decoder(tuple[str, CleanUpStatus]).decode
        call = EngineCall(host.end_job, job_id.encode())
        deadline_s = time.monotonic() + WAIT_S_MAX
        failure = ""
        missed = 0
        try:
            while hosts and (missed < MISSED_WAVES_MAX or any(hosts.values())):
                missed += 1
                if (remaining_s := deadline_s - time.monotonic()) <= 0:
                    break
                wave = self._engine.submit([call] * max(1, self._engine.slots))
                for future in as_completed(wave, remaining_s):
                    if future.exception() is not None:
                        continue
                    host_id, status = decode(future.result().told)
                    failure = failure or status.failure
                    if host_id in hosts:
                        missed = 0
                        if not status.pending:
                            del hosts[host_id]
                    if not hosts:
                        break
        except (Exception, CancelledError) as error:  # noqa: BLE001  an engine can raise anything
            log.debug("the engine's workers did not report their clean-ups: %r", error)
        if any(hosts.values()):
            failure = failure or describe_loss("a worker of the engine")
        CLEAN_UPS.add_ended(job_id, failure)
