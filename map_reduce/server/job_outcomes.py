"""Reconciles a finished job's DHT record with the node's job history."""

from __future__ import annotations

import logging

from map_reduce.dht.records.replica import LocalReplica
from map_reduce.errors import MapReduceError
from map_reduce.scheduling.history.entries import entry_from_record
from map_reduce.scheduling.history.store import History

log = logging.getLogger(__name__)


def record_unreported_outcome(history: History, own: LocalReplica, job_id: str) -> None:
    """Copy a job's outcome from its record to the history, before the record is deleted.

    This is needed because the master may have died before it reported the outcome.
    """
    if history.has_final_outcome(job_id):
        return
    try:
        past = entry_from_record(job_id, own.value_of(job_id))
    except MapReduceError as error:
        log.warning("the outcome of job %s is unknown: %s", job_id, error)
        return
    if past is not None:
        history.record(past)


def final_value(history: History, own: LocalReplica, job_id: str) -> bytes | None:
    """Return the final value of a finished job's record, or None if this node cannot confirm it.

    The local replica's value is only known to be accepted by a majority if the history contains the
    same outcome.
    """
    value = own.value_of(job_id)
    past = entry_from_record(job_id, value)
    return value if past is not None and history.has(past) else None
