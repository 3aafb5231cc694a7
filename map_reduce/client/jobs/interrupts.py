"""Handles the jobs that still run when their script is interrupted or ends.

At Ctrl-C and a notebook's stop button, all jobs of a node in this process are cancelled, so that
the next job has its workers. Jobs on a cluster go on, as they do if their client dies, and the
user is told the commands to reach them.

Only the main thread gets an interrupt, at any moment, and another one can come while the first
is handled. So another thread handles it.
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
from map_reduce.util.redaction import redact_address

LISTED_JOBS_MAX = 5


HANDLED_MARK = "_told_by_map_reduce"
"""An attribute that marks handled interrupts, because they pass several of our functions."""


class NamedJob(Protocol):
    """The part of a job that messages need; handles and lines of a list have it."""

    @property
    def id(self) -> str: ...

    @property
    def name(self) -> str: ...


class StartedJob(NamedJob, Protocol):
    """A job that this program has started, as its handle shows it."""

    _save_arguments: dict[str, Any] | None

    @property
    def is_running(self) -> bool: ...

    @property
    def state(self) -> str: ...


def handle_interrupt(
    session: Session, interrupt: BaseException, running: Sequence[StartedJob], fallback: str = ""
) -> None:
    """Handle an interrupt once, and tell the user on standard error.

    Args:
        running: jobs on a cluster; the user could believe that they have ended.
        fallback: message if there is nothing to say about jobs.
    """
    # The user may start the same work again, and that run must wait for these jobs.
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
    """Run the action in a thread and wait for it; a further interrupt ends only the waiting."""
    thread = threading.Thread(target=action, name="map-reduce-interrupted")
    thread.start()
    thread.join()


def _cancel_all(session: Session, fallback: str) -> None:
    """Cancel all jobs of the node in this process, so that the next job has all its workers."""
    cancelled = []
    try:
        for job in list_cluster_jobs(session, patient=False):
            if job.phase not in ENDED:
                JobPoller(session, job.id, None).send(CancelJob(job.id))
                cancelled.append(job)
    except ClusterError as error:  # the node was closed meanwhile, and its jobs ended
        fallback = f"interrupted; the node in this process stopped, and so did its jobs ({error})"
    if cancelled:
        verb = "is" if len(cancelled) == 1 else "are"
        print_notice(f"interrupted; {_format_jobs(cancelled)} {verb} cancelled")
    elif fallback:
        print_notice(fallback)


def _format_still_running(session: Session, running: Sequence[StartedJob]) -> str:
    """Say that these jobs go on, and give the commands for them."""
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
    folder = redact_address(folder) if is_address(folder) else folder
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
    """Return the jobs that still run, as far as the cluster tells."""
    running = []
    for job in list(jobs):
        with contextlib.suppress(MapReduceError):
            if job.is_running and job.state not in ENDED:
                running.append(job)
    return running


def warn_of_unfinished(session: Session, jobs: Mapping[str, str]) -> None:
    """Warn of each unfinished job among these ids and names, because its node is about to close."""
    for job_id, name in jobs.items():
        with contextlib.suppress(MapReduceError):  # the job has expired, or the node has stopped
            if JobPoller(session, job_id, None).status().progress.phase not in ENDED:
                print_notice(
                    f"job {short_id(job_id)} ({printable(name)}) has not finished and will stop "
                    "because its server is closing: wait for it with result(), save() or wait()"
                )
