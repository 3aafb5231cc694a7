"""The commands that act on a job in a cluster: ``cancel``, ``release`` and ``fetch``."""

from __future__ import annotations

import argparse
import sys
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from map_reduce._version import PYTHON
from map_reduce.cli.functions import load_function
from map_reduce.cli.output import (
    Printer,
    check_bad_records_file,
    choose_style,
    prepare_output,
    save_output,
    use_plain_warnings,
    write_summary,
)
from map_reduce.cli.tables import Layout
from map_reduce.client.cluster.connect import open_cluster
from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.jobs import find_job
from map_reduce.client.history.records import find_job_to_cancel
from map_reduce.client.jobs.attached_dataset import attach_dataset
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.launch import find_submitted_job
from map_reduce.client.pipeline.handle import PipelineHandle
from map_reduce.client.reporting.formatting import format_missing_nodes, printable, short_id
from map_reduce.errors import ClusterError, ConfigError, JobError, JobLostError
from map_reduce.messages import ENDED, CancelJob, JobStatus, ReleaseJob
from map_reduce.scheduling.jobs.job_failures import SCRIPT_ABSENT
from map_reduce.session.cluster import Session

CANCEL_S_MAX = 5.0
"""Maximum time that a command waits for a job to finish or to be deleted."""

POLL_S = 0.05


def cancel_job(options: argparse.Namespace) -> int:
    """Run ``map-reduce cancel``."""
    print(_cancel(options.address, options.certs_folder, options.job))
    return 0


def release_job(options: argparse.Namespace) -> int:
    """Run ``map-reduce release``."""
    print(_release(options.address, options.certs_folder, options.job))
    return 0


def fetch_results(options: argparse.Namespace) -> int:
    """Wait for a job, then print or save its results."""
    prepare_output(options)
    check_bad_records_file(options.bad_records)
    by = load_function(options.by, "by") if options.by is not None else None
    style = choose_style(options)
    with (
        use_plain_warnings(),
        _open_results(options.address, options.certs_folder, options.job) as job,
    ):
        # Save the bad records first, because `| head` can terminate the command while it prints.
        if options.bad_records is not None:
            job.save_bad_records(options.bad_records)
        if options.output is None:
            layout = Layout() if isinstance(job, JobHandle) else Layout(("item",), None)
            Printer(style, layout, options.top).print(job.stream())
        else:
            save_output(job, options, by)
        write_summary(job, sys.stderr)
    return 0


@contextmanager
def _open_job(
    address: str | None,
    certs: Path | None,
    id_prefix: str,
    find: Callable[[Session, str], str] = find_job,
) -> Iterator[tuple[Session, JobPoller, JobStatus]]:
    """Connect to a cluster, and find the job whose id starts with ``id_prefix``.

    Raises NoNodeError, ClusterError or JobLostError, or ConfigError if several ids match.
    """
    with open_cluster(address, certs) as session:
        source = JobPoller(session, find(session, id_prefix), None)
        yield session, source, source.status()


def _cancel(address: str | None, certs: Path | None, id_prefix: str) -> str:
    """Cancel a job, wait until it has stopped, and return a message about the outcome.

    Raises:
        ClusterError: the job is still running after 5 seconds. The message says why, if known.
        NoNodeError, JobLostError, ConfigError: the job was not found.
    """
    with _open_job(address, certs, id_prefix, find_job_to_cancel) as (session, source, status):
        if status.progress.phase in ENDED and status.failure != SCRIPT_ABSENT:
            return (
                f"{_job_label(status)} is no longer running: its state is {status.progress.phase}"
            )
        source.send(CancelJob(status.job_id))
        # This event is never set. Waiting on it is a sleep that Ctrl-C interrupts immediately.
        pause = threading.Event()
        until_s = time.monotonic() + CANCEL_S_MAX
        while (left_s := until_s - time.monotonic()) > 0:
            try:
                status = source.status(hold_s=left_s)
            except JobLostError:
                # The job's script has noticed the cancellation, and has already released the job.
                return f"{_job_label(status)} is cancelled"
            if status.progress.phase in ENDED:
                return f"{_job_label(status)} is {status.progress.phase}"
            pause.wait(POLL_S)
        nodes = format_missing_nodes(
            status.waiting_for, [str(member) for member in session.last_members]
        )
        reason = (
            f"; it will stop when enough nodes are reachable (waiting for {nodes})" if nodes else ""
        )
        raise ClusterError(
            f"{_job_label(status)} was cancelled, but is still running after "
            f"{CANCEL_S_MAX:g} s{reason}"
        )


def _release(address: str | None, certs: Path | None, id_prefix: str) -> str:
    """Ask the cluster to forget a job and delete its results, and wait briefly for confirmation.

    Raises the same errors as :func:`_cancel`.
    """
    with _open_job(address, certs, id_prefix) as (_, source, status):
        source.send(ReleaseJob(status.job_id))
        # This event is never set. Waiting on it is a sleep that Ctrl-C interrupts immediately.
        pause = threading.Event()
        until_s = time.monotonic() + CANCEL_S_MAX
        while time.monotonic() < until_s:
            try:
                source.status()
            except JobLostError:
                return f"{_job_label(status)} was released: its data and results were deleted"
            except ClusterError:
                # Some nodes do not respond.
                break
            pause.wait(POLL_S)
        return (
            f"{_job_label(status)} was released: its data and results will be deleted as soon as "
            "the nodes that store them are reachable"
        )


@contextmanager
def _open_results(
    address: str | None, certs: Path | None, id_prefix: str
) -> Iterator[JobHandle | PipelineHandle[Any]]:
    """Yield a handle for fetching a job's results without deleting them from the cluster.

    Raises the same errors as :func:`_cancel`, and JobError if the job is a loop. Results are
    pickled, so it also raises ConfigError if the cluster runs a different minor version of Python.
    """
    with _open_job(address, certs, id_prefix) as (session, _, status):
        if status.is_loop:
            raise JobError(
                f"{_job_label(status)} is a loop of server.map or an executor. Its results go only "
                "to its script, so there is nothing to fetch; `map-reduce show` shows its progress"
            )
        if session.python != PYTHON:
            raise ConfigError(
                f"the cluster runs Python {session.python}, but this is Python {PYTHON}; results "
                "can only be read with the same minor version"
            )
        submitted, status = find_submitted_job(session, status.job_id)
        handle_type = PipelineHandle if status.progress.stages else JobHandle
        job: JobHandle | PipelineHandle[Any]
        job = attach_dataset(session, submitted, status) or handle_type(
            session, submitted, status.name, show_progress=None
        )
        # This pin is never released, so fetching the results does not delete them.
        job.hold()
        yield job


def _job_label(status: JobStatus) -> str:
    return f"job {short_id(status.job_id)} ({printable(status.name)})"
