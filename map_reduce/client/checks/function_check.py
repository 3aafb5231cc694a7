"""Tries a job's functions on a node before the job is submitted.

Most first jobs fail when their functions are unpickled. So a node unpickles them once, before
anything big is stored. For a job that sorts, it also maps a sample of the input, and returns the
bounds between the ranges of its keys. Nodes also count the lines of large files in checks, which
load none of the user's code.
"""

from __future__ import annotations

import itertools
import logging
import threading
import time
from collections.abc import Sequence
from functools import cached_property, partial

from map_reduce.client.reporting.failures import to_exception
from map_reduce.errors import (
    BadKeyError,
    ClusterError,
    FunctionError,
    NoNodeError,
    UserCodeError,
    WorkerDiedError,
)
from map_reduce.job import Job, Options
from map_reduce.messages import (
    HOLD_S_MAX,
    CheckFunctions,
    CheckVerdict,
    CountWork,
    Done,
    Functions,
    GetCheck,
    LineCount,
    Sampled,
    SampleWork,
    Split,
    names,
)
from map_reduce.messages.identifiers import Identifier, Member, digest_of, identifier_of
from map_reduce.session.cluster import Session
from map_reduce.session.waiter import ChangeWaiter
from map_reduce.shipping.functions import pickle_functions

log = logging.getLogger("map_reduce.client.function_check")

CHECK_S_MAX = 10.0
"""How long a submission waits at most for the check of its functions."""


CHECK_POLL_S_MIN = 0.001
CHECK_POLL_S_MAX = 0.01


CHECK_RETRY_S = 0.02
"""Pause before all nodes are asked again; it doubles each time."""


WORKERS_DIED_MAX = 2


ENGINE_COUNTS_MAX = 64
"""How many workers of an engine count lines at a time."""


class FunctionCheck:
    """Runs the checks of one job's functions, on any nodes but the ``avoided`` ones."""

    def __init__(
        self,
        session: Session,
        job_id: str,
        functions: Functions,
        options: Options,
        avoided: frozenset[Member] = frozenset(),
    ) -> None:
        self._avoided = avoided
        self._options = options
        self._session = session
        self._job_id = job_id
        self._functions = functions
        self._numbers = itertools.count()

    def avoid(self, nodes: frozenset[Member]) -> None:
        """Replace the nodes on which no check runs."""
        self._avoided = nodes

    def find_key_ranges(self, sample: tuple[Split, ...], ranges: int) -> Sampled:
        """Have a node map the sample, and return the bounds between ranges of its keys.

        Raises:
            BadKeyError: the keys cannot be ordered.
            FunctionError: the functions do not unpickle.
        """
        sampled = None
        problem = "it took too long"
        if self._options.gpus_per_worker:
            problem = "samples get no GPUs"
        try:
            sampled = self.run(SampleWork(sample, ranges))
        except (BadKeyError, FunctionError):
            raise
        except (UserCodeError, ClusterError) as error:
            problem = str(error)
        if sampled is None:
            log.warning(
                "a sample of the input could not be mapped, so job %s sorts in one task: %s",
                self._job_id,
                problem,
            )
        return sampled or Sampled(b"", 0)

    def run(self, sample: SampleWork | None = None) -> Sampled | None:
        """Have a node unpickle the functions and map the sample. If its worker process dies, ask
        the next node.

        This finds errors early, and the key ranges for sorting. The job does not depend on it: if
        no node has answered after ``CHECK_S_MAX``, the result is None, and the job is submitted.
        A job that needs GPUs is not checked: its code must run only in workers that have them.
        Nor are functions that stay in this process.

        Raises:
            UserCodeError: the error that the node has found.
            WorkerDiedError: two worker processes died; a single one could have another reason.
        """
        if self._options.gpus_per_worker or self._session.inline is not None:
            return None
        deadline_s = time.monotonic() + CHECK_S_MAX
        pause = threading.Event()
        pause_s = CHECK_RETRY_S
        workers_died = 0
        position = identifier_of(self._job_id)
        while time.monotonic() < deadline_s:
            self._session.check_usable()
            for member in self._choose_nodes(position):
                try:
                    check_id = self._start(member, self._functions, sample=sample)
                    return self._await_success(member, check_id, deadline_s).sampled
                except WorkerDiedError:
                    workers_died += 1
                    if workers_died == WORKERS_DIED_MAX:
                        raise
                except ClusterError as error:
                    log.info("%s did not check the functions: %s", member, error)
            pause.wait(max(0.0, min(pause_s, deadline_s - time.monotonic())))
            pause_s *= 2
        # Without a cluster, a worker is only slow to start, and the user has nothing to repair.
        level = logging.INFO if self._session.is_embedded else logging.WARNING
        text = "job %s: no node checked its functions within %g s"
        log.log(level, text, self._job_id, CHECK_S_MAX)
        return None

    def can_run_job(self, member: Member) -> bool:
        """Whether the node is known to have slots, GPUs and packages for the job."""
        capacity = self._session.loop_capacities.get(member)
        if capacity is None or member in self._avoided:
            return False
        return capacity.slots > 0 and capacity.gpus >= (self._options.gpus_per_worker or 0)

    def list_lanes(self, readers: Sequence[Member]) -> list[Member]:
        """Return a node for each count of lines that can run at a time."""
        each = (
            min(self._session.capacity()[0], ENGINE_COUNTS_MAX) if self._session.uses_engine else 1
        )
        return [member for member in readers if member not in self._avoided] * each

    def start_count(self, member: Member, work: CountWork) -> str:
        """Have a node count lines, and return the id of this check. Raises ClusterError."""
        return self._start(member, self._stand_ins, count=work)

    def await_count(self, member: Member, check_id: str, wait_s: float) -> tuple[LineCount, ...]:
        """Return the counts. Raises ClusterError, or the error that the node has met."""
        return self._await_success(member, check_id, time.monotonic() + wait_s).counted

    @cached_property
    def _stand_ins(self) -> Functions:
        """The functions for a count, which calls none. The job's own can be large, need GPUs, or
        fail to load, which is for the job to report. The digest keeps the processes apart."""
        if self._session.inline is not None:
            return self._functions
        pickled = pickle_functions(Job(max, max), private=self._session.is_private)
        return Functions(pickled, None, digest_of(pickled), secrets=self._functions.secrets)

    def _choose_nodes(self, position: Identifier) -> list[Member]:
        near = self._session.with_retries(partial(self._session.locate_cached, position))
        return [member for member in near if member not in self._avoided] or [
            member for member in self._session.last_members if member not in self._avoided
        ]

    def _start(
        self,
        member: Member,
        functions: Functions,
        sample: SampleWork | None = None,
        count: CountWork | None = None,
    ) -> str:
        check_id = names.check(self._job_id, next(self._numbers))
        workers_max = 0 if count else self._options.workers_per_node or 0
        message = CheckFunctions(check_id, functions, sample, workers_max, count)
        self._session.peers.request(member.address, message, Done)
        return check_id

    def _await_success(self, member: Member, check_id: str, deadline_s: float) -> CheckVerdict:
        with self._session.hearing(check_id) as waiter:
            verdict = self._await_verdict(member, check_id, waiter, deadline_s)
        if verdict.failure is not None:
            raise to_exception(verdict.failure)
        return verdict

    def _await_verdict(
        self, member: Member, check_id: str, waiter: ChangeWaiter, deadline_s: float
    ) -> CheckVerdict:
        pause_s = CHECK_POLL_S_MIN
        while (left_s := deadline_s - time.monotonic()) > 0:
            message = GetCheck(check_id, waiter.listen(min(left_s, HOLD_S_MAX)))
            verdict = self._session.peers.request(member.address, message, CheckVerdict)
            if verdict.ready:
                return verdict
            waiter.pause(pause_s, max(0.0, deadline_s - time.monotonic()))
            pause_s = min(2 * pause_s, CHECK_POLL_S_MAX)
        raise NoNodeError(f"node {member} did not finish the check in time")
