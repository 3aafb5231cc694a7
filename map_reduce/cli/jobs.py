"""The commands that work on a job after it was submitted."""

from __future__ import annotations

import argparse
import json
import sys
import threading
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from map_reduce._version import PYTHON
from map_reduce.cli.flags import EXIT_FAILED, add_access, add_job, add_results
from map_reduce.client.cluster.connect import open_cluster
from map_reduce.client.cluster.jobs import find_job
from map_reduce.client.cluster.poller import JobSource
from map_reduce.client.formatting import missed, printable, short
from map_reduce.client.handle import JobHandle
from map_reduce.client.submission import Submitted
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    JobLostError,
)
from map_reduce.messages import ENDED, CancelJob, JobStatus, ReleaseJob
from map_reduce.session.cluster import Access
from map_reduce.util.arguments import StoreOnce


def add_jobs(commands: Any) -> None:
    """Add the commands about the jobs of a cluster."""
    jobs = commands.add_parser("jobs", help="list the running and past jobs of a cluster")
    jobs.add_argument("--all", action="store_true", help="list all past jobs, not only the latest")
    jobs.add_argument("--scripts", action="store_true", help="list jobs that ran inside scripts")
    add_access(jobs)
    jobs.add_argument("--json", action="store_true", help="print JSON for programs")
    jobs.set_defaults(command=_jobs)

    show = commands.add_parser("show", help="show everything that is known about a job")
    add_job(show)
    show.add_argument("--json", action="store_true", help="print JSON for programs")
    show.set_defaults(command=_show)

    logs = commands.add_parser("logs", help="show the output that a job has printed")
    logs.add_argument("--follow", action="store_true", help="continue until the job has ended")
    add_job(logs)
    logs.set_defaults(command=_logs)

    replay = commands.add_parser(
        "replay", help="call a function again with the record that it failed at"
    )
    replay.add_argument(
        "--pdb", action="store_true", help="open the debugger at the line that fails"
    )
    replay.add_argument(
        "--record",
        action=StoreOnce,
        type=int,
        default=1,
        metavar="N",
        help="choose another record that failed",
    )
    add_job(replay)
    replay.set_defaults(command=_replay)

    cancel = commands.add_parser("cancel", help="stop a job")
    release = commands.add_parser("release", help="stop a job, and delete its data and results")
    fetch = commands.add_parser("fetch", help="wait for a job, then print or save its results")
    for command in (cancel, release, fetch):
        add_job(command)
    add_results(fetch)
    cancel.set_defaults(command=_cancel)
    release.set_defaults(command=_release)
    fetch.set_defaults(command=_fetch)


def _jobs(options: argparse.Namespace) -> int:
    from map_reduce.client.history.listing import jobs_text

    text = jobs_text(
        options.address,
        options.certs_folder,
        as_json=options.json,
        everything=options.all,
        scripts=options.scripts,
    )
    print(text)
    return 0


def _show(options: argparse.Namespace) -> int:
    from map_reduce.client.history.records import job_record

    record = job_record(options.address, options.certs_folder, options.job)
    print(json.dumps(record.as_dict(), indent=1) if options.json else record)
    return 0


def _logs(options: argparse.Namespace) -> int:
    from map_reduce.client.history.logs import print_logs

    print_logs(options.address, options.certs_folder, options.job, follow=options.follow)
    return 0


def _replay(options: argparse.Namespace) -> int:
    from map_reduce.client.history.records import job_record
    from map_reduce.client.history.replay import again, chosen, kept_functions, print_error

    record = job_record(options.address, options.certs_folder, options.job)
    call = chosen(record.failed_calls, options.record)
    functions = kept_functions(record.id, alone=True)
    print(f"map-reduce: replaying {call.where}", file=sys.stderr)
    try:
        result = again(call, *functions, pdb=options.pdb)
    except Exception as error:  # noqa: BLE001  the user's function can raise anything
        print_error(error)
        return EXIT_FAILED
    if not options.pdb or result is not None:
        print(f"it gives {result!r}")
    return 0


def _cancel(options: argparse.Namespace) -> int:

    print(cancel(options.address, options.certs_folder, options.job))
    return 0


def _release(options: argparse.Namespace) -> int:

    print(release(options.address, options.certs_folder, options.job))
    return 0


def _fetch(options: argparse.Namespace) -> int:
    from map_reduce.cli.functions import load_function
    from map_reduce.cli.output import give_results, prepare_output

    prepare_output(options.output, options.format, options.top, options.by)
    by = load_function(options.by, "by") if options.by is not None else None
    how = {"as_json": options.json, "top": options.top, "by": by}
    with kept(options.address, options.certs_folder, options.job) as job:
        give_results(job, options.output, options.format, **how)
    return 0


# ------------------------------------------------------------------ jobs


CANCEL_S_MAX = 5.0
POLL_S = 0.05


@contextmanager
def _found(
    address: str | None, certs: Path | None, beginning: str
) -> Iterator[tuple[Access, JobSource, JobStatus]]:
    """Raises NoNodeError, ClusterError, JobLostError, and ConfigError if several ids begin so."""
    with open_cluster(address, certs) as access:
        source = JobSource(access, find_job(access, beginning), None)
        yield access, source, source.status()


def cancel(address: str | None, certs: Path | None, beginning: str) -> str:
    """Cancel a job, wait until it has ended, and return a message about its end.

    Raises:
        ClusterError: the job has not ended after 5 seconds; the message says why, if known.
        NoNodeError, JobLostError, ConfigError: the job was not found.
    """
    with _found(address, certs, beginning) as (access, source, status):
        if status.progress.phase in ENDED:
            return f"{_named(status)} had already ended: it is {status.progress.phase}"
        source.tell(CancelJob(status.job_id))
        pause = threading.Event()  # never set: a sleep that Ctrl-C ends at once
        until_s = time.monotonic() + CANCEL_S_MAX
        while (left_s := until_s - time.monotonic()) > 0:
            try:
                status = source.status(hold_s=left_s)
            except JobLostError:  # its program has heard of the end, and has released it
                return f"{_named(status)} is cancelled"
            if status.progress.phase in ENDED:
                return f"{_named(status)} is {status.progress.phase}"
            pause.wait(POLL_S)
        nodes = missed(status.waiting_for, [str(member) for member in access.last_members])
        why = f"; it will end when enough of its nodes are back: it waits for {nodes}" * bool(nodes)
        raise ClusterError(
            f"{_named(status)} was cancelled, but is still running after {CANCEL_S_MAX:g} s{why}"
        )


def release(address: str | None, certs: Path | None, beginning: str) -> str:
    """Have the cluster forget a job and delete its results; wait a moment until that is done.

    Raises as :func:`cancel`.
    """
    with _found(address, certs, beginning) as (_, source, status):
        source.tell(ReleaseJob(status.job_id))
        pause = threading.Event()  # never set: a sleep that Ctrl-C ends at once
        until_s = time.monotonic() + CANCEL_S_MAX
        while time.monotonic() < until_s:
            try:
                source.status()
            except JobLostError:
                return f"{_named(status)} is released: its data and results are deleted"
            except ClusterError:  # some nodes are silent
                break
            pause.wait(POLL_S)
        return (
            f"{_named(status)} is released: its data and results will be deleted as soon as the "
            "nodes that know it answer"
        )


@contextmanager
def kept(address: str | None, certs: Path | None, beginning: str) -> Iterator[JobHandle]:
    """Yield the handle of a job whose results stay on the cluster after they are fetched.

    Raises as :func:`cancel`, and ConfigError if the cluster runs another minor version of Python,
    because results are pickled.
    """
    with _found(address, certs, beginning) as (access, _, status):
        if access.python != PYTHON:
            raise ConfigError(
                f"the cluster runs Python {access.python}, and this is Python {PYTHON}; results "
                "can be read only with an equal minor version"
            )
        submitted = Submitted(status.job_id, status.master)
        job = JobHandle(access, submitted, status.name, show_progress=None)
        job.hold()  # never let go, so fetching does not delete the results
        yield job


def _named(status: JobStatus) -> str:
    return f"job {short(status.job_id)} ({printable(status.name)})"
