"""Fetches the output of a job's tasks from the nodes that ran them."""

from __future__ import annotations

import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from map_reduce.client.cluster.connect import is_cluster_unspecified, open_cluster
from map_reduce.client.cluster.job_poller import JobPoller
from map_reduce.client.history.records import find_any_job, find_script_record
from map_reduce.client.reporting.formatting import printable
from map_reduce.client.reporting.task_output import (
    COMPARED_LINES_MAX,
    DuplicateLineFilter,
    task_label,
)
from map_reduce.errors import (
    ClusterError,
    JobLostError,
    NoNodeError,
)
from map_reduce.messages import ENDED, GetOutput, TaskOutput, WrittenLine
from map_reduce.messages.identifiers import Address
from map_reduce.session.cluster import Session

FOLLOW_S = 0.5
"""Polling interval for the new output of a running job."""


class LogLine(NamedTuple):
    """A line of a task's printed output, log messages or warnings."""

    task: str
    """The task that wrote the line, such as ``map 3`` or ``reduce 0``.

    It is ``task 0`` if the job has a single task, and ``import`` if the line was written while the
    functions were being loaded.
    """
    attempt: int
    """The number of the task's attempt, starting at 1."""
    node: str
    time_s: float
    """The time of the line in seconds since 1970, according to the node's clock."""
    text: str

    def __str__(self) -> str:
        return f"[{self.task}] {self.text}"


class JobLog:
    """Reads the output lines of a job's tasks from the nodes that ran them.

    Attributes:
        silent: the nodes that did not respond to the last fetch, and whose lines are missing.
    """

    def __init__(self, session: Session, job_id: str) -> None:
        self.silent: list[str] = []
        self._session = session
        self._job_id = job_id
        self._upto: dict[Address, int] = {}
        self._queried_at_s: dict[Address, float] = {}
        self._duplicates = DuplicateLineFilter()

    def fetch_new(self, queried_max: int | None = None) -> list[LogLine]:
        """Return the lines that were written since the last call, sorted by time.

        Args:
            queried_max: the maximum number of nodes to query, starting with the least recently
                queried.

        Raises:
            ClusterError: no node responds.
        """
        fetched: list[tuple[float, Address, WrittenLine]] = []
        problems: list[str] = []
        self.silent = []
        if queried_max is None:
            # Request a fresh member list, to include nodes that have only just joined.
            members = self._session.members()
        else:
            members = self._session.recent_members()
            by_age = sorted(members, key=lambda member: self._queried_at_s.get(member.address, 0.0))
            members = tuple(by_age[:queried_max])
        for member in members:
            self._queried_at_s[member.address] = time.monotonic()
            try:
                for line in self._fetch_from(member.address):
                    fetched.append((line.at_s, member.address, line))
            except ClusterError as error:
                self.silent.append(str(member.address))
                problems.append(str(error))
        if len(problems) == len(members):
            raise ClusterError(
                f"cannot fetch the job's output from any node: {'; '.join(problems)}"
            )
        fetched.sort(key=lambda entry: entry[0])
        return [
            LogLine(task_label(line), line.number + 1, str(address), at_s, line.text)
            for at_s, address, line in fetched
            if self._duplicates.of(self._job_id, [line])
        ]

    def follow(self) -> Iterator[list[LogLine]]:
        """Yield new lines until the job finishes. Raises the same errors as :meth:`fetch_new`."""
        poller = JobPoller(self._session, self._job_id, None)
        # This event is never set. Waiting on it is a sleep that Ctrl-C interrupts immediately.
        pause = threading.Event()
        ended = False
        while not ended:
            polled_at_s = time.monotonic()
            try:
                ended = poller.status(hold_s=FOLLOW_S).progress.phase in ENDED
            except JobLostError:
                # The job has been released.
                ended = True
            yield self.fetch_new()
            if not ended:
                pause.wait(FOLLOW_S - (time.monotonic() - polled_at_s))

    def _fetch_from(self, address: Address) -> Iterator[WrittenLine]:
        more = True
        while more:
            upto = self._upto.get(address, 0)
            reply = self._session.peers.request(address, GetOutput(self._job_id, upto), TaskOutput)
            if reply.dropped and reply.lines:
                yield _omission_notice(reply.lines[0], reply.dropped)
            yield from reply.lines
            self._upto[address] = reply.upto
            more = reply.more


def _omission_notice(before: WrittenLine, count: int) -> WrittenLine:
    text = f"… {count:,} lines from this node were omitted here …"
    return WrittenLine("cut", 0, 0, 0, COMPARED_LINES_MAX, before.at_s, text, is_output=False)


def print_logs(address: str | None, certs: str | Path | None, prefix: str, *, follow: bool) -> None:
    """Print the output of a job's tasks, for ``map-reduce logs``.

    For a job that ran inside a script, print the last lines of the task that failed.

    Raises NoNodeError, ClusterError or JobLostError, or ConfigError if ``prefix`` matches several
    ids.
    """
    try:
        _print_from_cluster(address, certs, prefix, follow=follow)
    except (NoNodeError, JobLostError):
        if not is_cluster_unspecified(address) or not _print_from_script(prefix):
            raise


def _print_from_cluster(
    address: str | None, certs: str | Path | None, prefix: str, *, follow: bool
) -> None:
    with open_cluster(address, certs) as session:
        job_log = JobLog(session, find_any_job(session, prefix))
        for lines in job_log.follow() if follow else [job_log.fetch_new()]:
            for line in lines:
                print(printable(str(line).expandtabs()))
            sys.stdout.flush()
        if job_log.silent:
            nodes = ", ".join(job_log.silent)
            print(f"map-reduce: the output of {nodes} is missing: no response", file=sys.stderr)


def _print_from_script(prefix: str) -> bool:
    """Print the stored output of a job that ran inside a script. Return whether the job exists."""
    try:
        record = find_script_record(prefix)
    except JobLostError:
        return False
    for line in record.output.splitlines():
        print(printable(line.expandtabs()))
    sys.stdout.flush()
    print(
        "map-reduce: this job ran locally, so its output went to the script's terminal. "
        "Only the last lines of a failed task are kept",
        file=sys.stderr,
    )
    return True
