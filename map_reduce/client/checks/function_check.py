"""Tests a job's functions on a node before the job is submitted.

A user's first job most often fails when its functions are unpickled, so one node unpickles them
before any large upload. For a job that sorts, the node also maps a sample of the input, and returns
the boundaries of the key ranges. Checks are also used to count the lines of large files, in which
case no user code is loaded.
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

log = logging.getLogger(__name__)

CHECK_S_MAX = 10.0
"""Maximum time that a submission waits for the check of its functions."""


CHECK_POLL_S_MIN = 0.001
CHECK_POLL_S_MAX = 0.01


CHECK_RETRY_S = 0.02
"""Initial delay before retrying the check on all nodes. It doubles with each round."""


WORKERS_DIED_MAX = 2


ENGINE_COUNTS_MAX = 64
"""Maximum number of an engine's workers that count lines concurrently."""


class FunctionCheck:
    """Runs the checks for one job's functions, on any node that is not in ``avoided``."""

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
        """Replace the set of nodes on which checks must not run."""
        self._avoided = nodes

    def avoid_nodes_without_gpus(self) -> None:
        capacities = [*self._session.loop_capacities.items()]
        self._avoided |= {member for member, capacity in capacities if not capacity.gpus}

    def find_key_ranges(self, sample: tuple[Split, ...], ranges: int) -> Sampled:
        """Map the sample on a node, and return the boundaries between the key ranges.

        Raises:
            BadKeyError: the keys cannot be ordered.
            FunctionError: the functions cannot be unpickled.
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
        """Unpickle the functions and map the sample on a node. If a worker dies, try another.

        This detects errors early, and finds the key ranges for sorting. The job does not depend on
        the check: if no node responds within ``CHECK_S_MAX``, the result is None and the job is
        submitted anyway. A job that needs GPUs is not checked, because its code must run only in
        workers that have them. Functions that run inline in this process are not checked either.

        Raises:
            UserCodeError: the node found an error in the user's code.
            WorkerDiedError: two workers died. A single death could have an unrelated cause.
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
        # Without a cluster, a timeout only means that a worker is slow to start, so the user has
        # nothing to fix.
        level = logging.INFO if self._session.is_embedded else logging.WARNING
        text = "job %s: no node checked its functions within %g s"
        log.log(level, text, self._job_id, CHECK_S_MAX)
        return None

    def can_run_job(self, member: Member) -> bool:
        """Return whether a node is known to have the slots, GPUs and packages for the job."""
        capacity = self._session.loop_capacities.get(member)
        if capacity is None or member in self._avoided:
            return False
        return capacity.slots > 0 and capacity.gpus >= (self._options.gpus_per_worker or 0)

    def list_count_slots(self, readers: Sequence[Member]) -> list[Member]:
        """Return the nodes that can count lines, listing each node once per concurrent request."""
        each = (
            min(self._session.capacity()[0], ENGINE_COUNTS_MAX) if self._session.uses_engine else 1
        )
        return [member for member in readers if member not in self._avoided] * each

    def start_count(self, member: Member, work: CountWork) -> str:
        """Start counting lines on a node, and return the id of the check. Raises ClusterError."""
        return self._start(member, self._placeholder_functions, count=work)

    def await_count(self, member: Member, check_id: str, wait_s: float) -> tuple[LineCount, ...]:
        """Wait for a node's line counts. Raises ClusterError, or the node's own error."""
        return self._await_success(member, check_id, time.monotonic() + wait_s).counted

    @cached_property
    def _placeholder_functions(self) -> Functions:
        """Placeholder functions to send with a line count, which does not call any.

        The job's own functions can be large, need GPUs, or fail to load, which the job itself
        should report. The placeholders' different digest keeps their workers separate from the
        job's workers.
        """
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
        with self._session.subscribed(check_id) as waiter:
            verdict = self._await_verdict(member, check_id, waiter, deadline_s)
        if verdict.failure is not None:
            raise to_exception(verdict.failure)
        return verdict

    def _await_verdict(
        self, member: Member, check_id: str, waiter: ChangeWaiter, deadline_s: float
    ) -> CheckVerdict:
        pause_s = CHECK_POLL_S_MIN
        while (remaining_s := deadline_s - time.monotonic()) > 0:
            message = GetCheck(check_id, waiter.listen(min(remaining_s, HOLD_S_MAX)))
            verdict = self._session.peers.request(member.address, message, CheckVerdict)
            if verdict.ready:
                return verdict
            waiter.pause(pause_s, max(0.0, deadline_s - time.monotonic()))
            pause_s = min(2 * pause_s, CHECK_POLL_S_MAX)
        raise NoNodeError(f"node {member} did not finish the check in time")
