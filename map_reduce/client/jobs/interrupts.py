"""Handles the jobs that are still running when their script is interrupted or exits.

On Ctrl-C or a notebook's stop button, all jobs of the embedded node are cancelled, which frees the
workers for the next job. Jobs on a cluster keep running, as they do if their client dies, and the
user is shown the commands for managing them.

Only the main thread receives interrupts, and a second one can occur while the first is being
handled. The cancellation therefore runs in a separate thread.
"""

from __future__ import annotations

import contextlib
import shlex
import threading
from collections.abc import Callable, Iterable, Mapping, Sequence
from functools import partial
from typing import Any, Protocol

from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.cluster.jobs import list_cluster_jobs
from map_reduce.client.reporting.formatting import printable, short_id
from map_reduce.client.reporting.progress_bar import print_notice
from map_reduce.errors import ClusterError, MapReduceError
from map_reduce.messages import ENDED, CancelJob
from map_reduce.readers.storage.local import is_address
from map_reduce.session.cluster import Session
from map_reduce.util.redaction import redact_url

LISTED_JOBS_MAX = 5


HANDLED_MARK = "_told_by_map_reduce"
"""Name of the attribute that marks an interrupt as handled, since several handlers can see it."""


class NamedJob(Protocol):
    """Anything with a job's id and name, such as a handle or an entry in a job listing."""

    @property
    def id(self) -> str: ...

    @property
    def name(self) -> str: ...


class StartedJob(NamedJob, Protocol):
    """The interface of a handle for a job that this program has started."""

    _save_arguments: dict[str, Any] | None

    @property
    def is_running(self) -> bool: ...

    @property
    def state(self) -> str: ...


def handle_interrupt(
    session: Session, interrupt: BaseException, running: Sequence[StartedJob], fallback: str = ""
) -> None:
    """Handle an interrupt, at most once, and print a notice to standard error.

    Args:
        running: jobs that keep running on a cluster, although the user might assume that they
            have stopped.
        fallback: the message to print if there are no jobs to report.
    """
    # Drop all claims. If the user starts the same work again, the new run must wait for these jobs.
    for claim in session.claims.copy().values():
        claim.drop()
    if getattr(interrupt, HANDLED_MARK, False):
        return
    setattr(interrupt, HANDLED_MARK, True)
    if session.is_embedded:
        run_uninterrupted(partial(_cancel_all, session, fallback))
    elif running:
        print_notice(_format_still_running(session, running))
    elif fallback:
        print_notice(fallback)


def run_uninterrupted(action: Callable[[], None]) -> None:
    """Run ``action`` in a thread and wait for it. Another interrupt aborts only the wait."""
    thread = threading.Thread(target=action, name="map-reduce-interrupted")
    thread.start()
    thread.join()


def _cancel_all(session: Session, fallback: str) -> None:
    """Cancel all jobs of the embedded node, so that the next job can use all workers."""
    cancelled = []
    try:
        for job in list_cluster_jobs(session, patient=False):
            if job.phase not in ENDED:
                JobPoller(session, job.id, None).send(CancelJob(job.id))
                cancelled.append(job)
    except ClusterError as error:
        # The node was closed in the meantime, which stopped its jobs.
        fallback = f"interrupted; the local node and its jobs were stopped ({error})"
    if cancelled:
        verb = "is" if len(cancelled) == 1 else "are"
        print_notice(f"interrupted; {_format_jobs(cancelled)} {verb} cancelled")
    elif fallback:
        print_notice(fallback)


def _format_still_running(session: Session, running: Sequence[StartedJob]) -> str:
    """Return a notice that these jobs are still running, with the commands for managing them."""
    job_id = short_id(running[0].id)
    flags = session.flags
    verb = "is" if len(running) == 1 else "are"
    fetch = f'map-reduce fetch {job_id}{flags}, or server.attach("{job_id}").result()'
    if (arguments := running[0]._save_arguments) is not None:
        fetch = _format_save(job_id, flags, **arguments)
    return (
        f"interrupted; {_format_jobs(running)} {verb} still running:\n"
        f"    to see progress: map-reduce status{flags}\n"
        f"    to get results:  {fetch}\n"
        f"    to cancel it:    map-reduce cancel {job_id}{flags}"
    )


def _format_save(
    job_id: str,
    flags: str,
    folder: str = "FOLDER",
    mode: str = "error",
    single_file: bool = False,
    header: bool | Sequence[str] | None = None,
    storage_options: Mapping[str, Any] | None = None,
) -> str:
    """Return the command and the Python call that complete an interrupted ``save``."""
    folder = redact_url(folder) if is_address(folder) else folder
    words = ["--output", folder]
    arguments = [repr(folder)]
    if mode != "error":
        words += ["--mode", mode]
        arguments.append(f"mode={mode!r}")
    if single_file:
        words.append("--single-file")
        arguments.append("single_file=True")
    if header:
        words.append("--write-header" if header is True else f"--write-header={','.join(header)}")
    if header is not None:
        arguments.append(f"header={header!r}")
    if storage_options:
        # The options can contain credentials, so the user has to fill them in.
        arguments.append("storage_options=...")
    call = f'server.attach("{job_id}").save({", ".join(arguments)})'
    # The command has no flags for these arguments.
    if header is False or storage_options:
        return call
    return f"map-reduce fetch {job_id} {shlex.join(words)}{flags}, or {call}"


def _format_jobs(jobs: Sequence[NamedJob]) -> str:
    names = [f"{short_id(job.id)} ({printable(job.name)})" for job in jobs[:LISTED_JOBS_MAX]]
    names += [f"{len(jobs) - LISTED_JOBS_MAX} more"] if len(jobs) > LISTED_JOBS_MAX else []
    return f"job{'s' if len(jobs) > 1 else ''} {', '.join(names)}"


def find_unfinished(jobs: Iterable[StartedJob]) -> list[StartedJob]:
    """Return the jobs that are still running. Jobs whose state cannot be queried are omitted."""
    running = []
    for job in list(jobs):
        with contextlib.suppress(MapReduceError):
            if job.is_running and job.state not in ENDED:
                running.append(job)
    return running


def warn_about_unfinished_jobs(session: Session, jobs: Mapping[str, str]) -> None:
    """Warn about each unfinished job before its node closes. ``jobs`` maps job ids to names."""
    for job_id, name in jobs.items():
        # The query fails if the job has expired or the node has stopped.
        with contextlib.suppress(MapReduceError):
            if JobPoller(session, job_id, None).status().progress.phase not in ENDED:
                print_notice(
                    f"job {short_id(job_id)} ({printable(name)}) has not finished and will stop "
                    "because its server is closing: wait for it with result(), save() or wait()"
                )
