"""Decides how to handle a failed attempt.

**A record is bad only if it fails in a healthy worker that has enough memory.** Workers and nodes
report the circumstances of a failure, and this policy applies the rule to both jobs and loops.

The task is either retried, possibly skipping an input record, or it fails::

    failure of the attempt                                consequence for the task
    ────────────────────────────────────────────────────  ─────────────────────────────────────
    permanent (no pairs, an unhashable key, bad input)    fails
    exception at a record, for the first time             retried elsewhere, with tracing
    the same exception at the same record again           fails, since it is deterministic
    possibly node-specific (a missing package)            tried on every other node first
    unconfirmed failures, if records can be skipped       probed or retried
                                                          (``bad_record_evidence.py``)
    calls that cannot connect from one node               moved (``connectivity.py``)
    transient error (OSError, MemoryError)                retried, up to attempts_max
    worker killed while others held the memory            retried, without counting as a failure
    worker killed after a memory leak                     the same, as several shorter tasks
    worker killed or crashed                              retried, up to attempts_max
    an earlier error has broken the worker                retried record by record; no failure
                                                          is counted, and the culprit is skipped
    WorkerBrokenError, or a lost connection at the last   the record is handed over to a new
    retry of a run that would stop                        worker (``worker_health.py``)
    that connection's record or a set-up fails there too  fails, with the earlier error
    WorkerBrokenError at the same record again            fails, or the record is skipped
    timeout                                               retried once

If the job allows skipping bad records, the worker itself skips records that raise an exception or
return no pairs. This module finds the records that bring down a whole attempt. A retried attempt
*traces* its records, so the record at which it failed is known. That record counts as bad if it is
certainly the cause (the worker crashed on every node, or the record took half of the attempt's
time), or if two attempts failed at it. Later attempts skip the record, and the task's failure count
is reset, so that a task with many such records still finishes.
"""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from typing import TYPE_CHECKING, Protocol

from msgspec.structs import replace

from map_reduce.errors import FunctionError, TaskTimeoutError
from map_reduce.messages import BadRecord, Failed, Failure, Skipping, Suspect, Tally, TaskRules
from map_reduce.messages.identifiers import Member
from map_reduce.messages.tally import (
    BETWEEN_CALLS,
    UNCONFIRMED_FAILURES_MAX,
    VALUES_PHASE,
    Failures,
    find_furthest_record,
)
from map_reduce.messages.work import Cause, Probed
from map_reduce.scheduling.jobs.broken_workers import is_wearing_out_workers
from map_reduce.scheduling.jobs.connectivity import Connectivity
from map_reduce.scheduling.jobs.job_failures import (
    append_earlier_skips,
    append_unfit_nodes,
    declared_twice,
    describe_excess,
    explain_first_failure,
    explain_postponed_failure,
    make_skip_limit_failure,
    make_unread_input_failure,
    repeated,
    retries_exhausted,
    too_many_counters,
)
from map_reduce.scheduling.jobs.stored_state import Ending
from map_reduce.scheduling.jobs.tally import JobTally
from map_reduce.scheduling.jobs.tasks import Attempt, NodeState, Task
from map_reduce.util.plurals import format_count

if TYPE_CHECKING:
    from map_reduce.scheduling.jobs.ledger import Ledger

KNOWN_BAD_MAX = 100
"""Maximum number of a task's records that are skipped because they made an attempt fail.

Each such record costs one retry of the task. Records that break workers have their own limit.
"""

CROWDED_KILLS_MAX = 8
"""Maximum number of a task's attempts whose deaths are blamed on other records' memory usage.

The limit is reached if the task cannot be shortened, or if other tasks never let it run alone.
"""

UNIDENTIFIED_CULPRITS_MAX = 2
"""Number of retries for a record that breaks workers, if none of its items can be blamed.

A task's first attempt and its backup are both untraced.
"""

MEMORY_WARNING_SUBJECT = "memory pressure"

_WORKER_CAUSES = (Cause.BROKEN_WORKER, Cause.DECLARED_BROKEN, Cause.HANDOVER)


class HasTally(Protocol):
    """The interface that the retry policy needs from a job's or loop's ledger."""

    tally: JobTally


class EligibleNodes(Protocol):
    """The interface through which the retry policy lists a job's or loop's nodes."""

    def list_eligible_nodes(self, readers_only: bool) -> Iterable[NodeState]:
        """Return the nodes that can run a task."""


class RetryPolicy:
    """Decides for one job or loop whether to retry a task, skip a record, or fail.

    Args:
        attempts_max: maximum number of failed attempts per task, not counting lost attempts.
    """

    def __init__(
        self, rules: TaskRules, attempts_max: int, ledger: HasTally, nodes: EligibleNodes
    ) -> None:
        self.connectivity = Connectivity(nodes.list_eligible_nodes, self._warn)
        self._nodes = nodes
        self._rules = rules
        # The failure that would have stopped the run, had its record not been handed over.
        self._postponed: Failure | None = None
        self._attempts_max = attempts_max
        self._ledger = ledger
        self._first_retried = ""

    @property
    def failures(self) -> Failures:
        """A summary of the records and keys that failed in finished attempts."""
        return self._ledger.tally.failures + Failures(first_retried=self._first_retried)

    def verdict(self, attempt: Attempt, failed: Failed) -> Failure | None:
        """Record a failed attempt. Return the job's failure, or None to retry the task."""
        task = attempt.task
        self.warn_if_crowded(attempt.node, failed)
        if failed.cause is Cause.DISCONNECTED:
            return None
        is_crowded = failed.cause.is_crowding or failed.records_max > 0
        if is_crowded and task.crowded_kills < CROWDED_KILLS_MAX:
            task.crowded_kills += 1
            return None
        if failed.cause in _WORKER_CAUSES and failed.retry:
            task.replaced_workers += 1
            return self._judge_broken_worker(attempt, failed)
        if self._postponed is not None and _has_new_worker_failed(task, failed):
            return explain_postponed_failure(self._postponed, failed)
        # The next attempt starts all of its records afresh.
        task.handovers = ()
        first = task.first_failed or failed
        task.first_failed = first
        failure = self._judge_task(attempt, failed)
        if failure is None:
            return None
        return explain_first_failure(first, failed, failure)

    def _judge_task(self, attempt: Attempt, failed: Failed) -> Failure | None:
        """Return the verdict on a failure that counts against its task."""
        task = attempt.task
        node = attempt.node.member
        suspect = failed.suspect
        if not failed.retry:
            return append_earlier_skips(failed.failure, self._ledger.tally.shown().skipped)
        if failed.doubtful:
            if self.record_unconfirmed_failures(attempt, failed):
                return None
        elif failed.is_local:
            if self._tries_other_node(task, node, suspect):
                return None
            suspect = task.last_crash if suspect and suspect.sure else suspect
        if self._rules.skips and suspect is not None and should_skip(task, suspect):
            return self._skip_record(task, suspect)
        if is_repeated_failure(task, failed):
            return append_unfit_nodes(task, repeated(task, failed.failure))
        task.endings = (*task.own_failures, Ending(attempt.id, node, failed.failure.kind, suspect))
        task.avoid |= {node}
        if len(task.endings) >= self._attempts_max:
            return append_unfit_nodes(task, retries_exhausted(task, failed.failure))
        if suspect is not None:
            self._first_retried = self._first_retried or suspect.bad.line
        return None

    def _tries_other_node(self, task: Task, node: Member, suspect: Suspect | None) -> bool:
        """Record a failure that the node can have caused. Return whether another node is left."""
        task.avoid |= {node}
        task.unfit |= {node}
        if suspect is not None and suspect.sure:
            task.last_crash = find_furthest_record(suspect, task.last_crash or suspect)
        return bool(self._list_suitable_nodes(task))

    def _judge_broken_worker(self, attempt: Attempt, failed: Failed) -> Failure | None:
        """Return the verdict on a failure in a broken worker, which never counts as an attempt."""
        task = attempt.task
        if failed.cause is Cause.BROKEN_WORKER:
            task.broken_workers += 1
            task.handovers = ()
            return self._judge_culprit(attempt, failed)
        if failed.cause is Cause.DECLARED_BROKEN and failed.handovers[0] in task.handovers:
            return self._judge_second_declaration(task, failed)
        task.hand_over(*failed.handovers)
        if failed.cause is Cause.HANDOVER and failed.failure.exception:
            self._postponed = failed.failure
        return None

    def _judge_culprit(self, attempt: Attempt, failed: Failed) -> Failure | None:
        """Skip the record that has broken a worker, once that is confirmed."""
        task = attempt.task
        culprit = failed.suspect
        if culprit is None or culprit.position < 0:
            return None
        if failed.is_local and self._tries_other_node(task, attempt.node.member, culprit):
            return None
        return self._blame(task, failed, culprit)

    def _blame(self, task: Task, failed: Failed, culprit: Suspect) -> Failure | None:
        """Skip a confirmed culprit. If its item is unknown, the next attempts trace their calls."""
        earlier = sum(_is_same_record(culprit, other) for other in task.culprits)
        if culprit.call == BETWEEN_CALLS:
            if earlier >= UNIDENTIFIED_CULPRITS_MAX:
                return failed.failure
        elif culprit.sure or earlier:
            is_declared = failed.cause is Cause.DECLARED_BROKEN
            if is_declared and is_wearing_out_workers(task, failed):
                return declared_twice(task, failed)
            return self._skip_record(task, culprit)
        task.culprits += (culprit,)
        return None

    def _judge_second_declaration(self, task: Task, failed: Failed) -> Failure | None:
        """Return the verdict on a record that has also declared a new worker broken."""
        suspect = failed.suspect
        if not self._rules.skips or suspect is None:
            return declared_twice(task, failed)
        if suspect.position < 0 or suspect.call == BETWEEN_CALLS:
            # A batch hides its bad item, so the next attempt maps the items one by one.
            task.broken_workers += 1
        if suspect.position < 0:
            return None
        # The record's first declaration can have come from another one of its items.
        return self._blame(task, failed, replace(suspect, sure=not suspect.call))

    def record_connection_errors(self, attempt: Attempt, failed: Failed, now_s: float) -> None:
        """Record an attempt's connection errors, and direct moved records to the best nodes."""
        if not failed.disconnected:
            return
        task = attempt.task
        task.disconnects += (self.connectivity.record_failure(attempt, failed, now_s),)
        if failed.cause is Cause.DISCONNECTED:
            task.move_records(failed.disconnected, self.connectivity.list_nodes_to_avoid(attempt))

    def warn_if_crowded(self, node: NodeState, failed: Failed) -> None:
        """Warn, once per run, if a failure has made a node lower the run's concurrency."""
        if failed.cause is Cause.MEMORY_PRESSURE:
            text = (
                f"workers on {node.member} were killed, apparently because together they needed "
                "more memory than the node has. Their work was repeated with fewer workers at "
                "once. To avoid repeated calls, set Options(workers_per_node=…) to the number of "
                "workers that fit in memory"
            )
            self._warn(MEMORY_WARNING_SUBJECT, text)

    def _warn(self, subject: str, text: str) -> None:
        self._ledger.tally.add("", (0, 0), Tally(warnings=((subject, text),)))

    def _list_suitable_nodes(self, task: Task) -> list[Member]:
        """Return the nodes that can run a task, except those known to be unfit for it."""
        able = self._nodes.list_eligible_nodes(task.readers_only)
        return [node.member for node in able if node.member not in task.unfit]

    def record_unconfirmed_failures(self, attempt: Attempt, failed: Failed | Probed) -> bool:
        """Record an attempt's unconfirmed failures.

        Return False if this completes a round that confirmed no new records, which counts as a
        failed attempt.
        """
        task = attempt.task
        node = attempt.node.member
        task.avoid |= {node}
        task.unfit -= {node}
        task.evidence = evidence = task.evidence.after(node, failed.doubtful, failed.is_local)
        if not evidence.is_complete(self._list_suitable_nodes(task)):
            return True
        task.evidence = evidence.finish_round()
        return len(evidence.confirmed) < len(task.evidence.confirmed) <= UNCONFIRMED_FAILURES_MAX

    def _skip_record(self, task: Task, suspect: Suspect) -> Failure | None:
        task.endings = ()
        task.unfit = frozenset()
        task.last_crash = None
        task.crowded_kills = 0
        task.first_failed = None
        task.culprits = tuple(one for one in task.culprits if one.call != BETWEEN_CALLS)
        if any(_is_same_record(suspect, known) for known in task.known_bad):
            # The attempt, such as a backup, started before the record was known to be bad.
            return None
        task.known_bad += (suspect,)
        known = [skipped_record.bad for skipped_record in task.known_bad]
        task.unreported_bad += 1
        count = self._ledger.tally.skipped + task.unreported_bad
        if 0 <= self._rules.skips_max < count:
            return self._make_skip_limit_failure(count, known)
        if len(known) > KNOWN_BAD_MAX + task.replaced_workers:
            what = f"{len(known)} records of one task each caused an attempt to fail, and at most"
            return make_skip_limit_failure(f"{what} {KNOWN_BAD_MAX} may be", known)
        return None

    def skipping(self, task: Task, node: NodeState) -> Skipping | None:
        """Return what an attempt on this node can skip, or None if skipping is disabled."""
        if not self._rules.skips:
            return None
        left = self._rules.skips_max
        confirmed = task.evidence.confirmed
        if task.evidence.nodes:
            confirmed = task.evidence.get_confirmed_records(
                node.member, self._list_suitable_nodes(task)
            )
        return Skipping(
            max(0, left - self._ledger.tally.skipped) if left >= 0 else -1,
            task.known_bad,
            tuple(sorted(confirmed)),
            any(other is not node for other in self._nodes.list_eligible_nodes(task.readers_only)),
            broken_workers=task.broken_workers,
            needs_default=self._rules.skips_need_default,
        )

    def check_limits(self, ledger: Ledger) -> Failure | None:
        """Return a failure if the job has exceeded its limits on counters or skips, or else None.

        A fractional skip limit applies to each stage of a pipeline separately. It is checked only
        after all records have been mapped, or all keys reduced.
        """
        rules = self._rules
        tally = ledger.tally
        if counter_problem := tally.counter_problem():
            return too_many_counters(counter_problem)
        if not rules.skips or not tally.skipped:
            return None
        mapped = not ledger.maps_missing
        reduced = mapped and ledger.reduce_planned and not ledger.finals_missing
        if mapped and (failure := self._check_unread_input(ledger)):
            return failure
        if rules.skips_max >= 0:
            if tally.skipped > rules.skips_max:
                return self._make_skip_limit_failure(tally.skipped, [])
            return None
        records_skipped = tally.records_skipped - ledger.stage.earlier.records_skipped
        extra_items = 0
        if mapped and ledger.stage.calls is not None and ledger.stage.calls.has_batches:
            # Each record is a batch, which counts by its items.
            records_skipped += tally.extra_failed - ledger.stage.earlier.extra_failed
            extra_items = sum(ledger.counts_of(task).extra_items for task in ledger.map_tasks())
        else:
            records_skipped -= tally.further_items - ledger.stage.earlier.further_items
        keys_skipped = tally.keys_skipped - ledger.stage.earlier.keys_skipped
        records = ledger.stage.step_items or ledger.records + extra_items + ledger.stage.saved_items
        for phase, is_complete, skipped, total, what in (
            ("map", mapped, records_skipped, records, "records"),
            ("reduce", reduced, keys_skipped, ledger.keys + keys_skipped, "keys"),
        ):
            levels = (one for one in tally.levels if one.phase == phase)
            shares = (skipped, total, what), *((one.bad, one.items, "items") for one in levels)
            if is_complete and (excess := describe_excess(shares, rules.skips_share_max)):
                return make_skip_limit_failure(excess, tally.shown().skipped)
        # The lost values of a fold or an aggregate are a fraction of the items that were mapped.
        lost = sum(one.bad for one in tally.levels if one.phase == VALUES_PHASE)
        items = max([records, *(one.items for one in tally.levels if one.phase == "map")])
        if reduced and (excess := describe_excess([(lost, items, "items")], rules.skips_share_max)):
            return make_skip_limit_failure(excess, tally.shown().skipped)
        return None

    def _check_unread_input(self, ledger: Ledger) -> Failure | None:
        """Return a failure if damaged files can have held more records than may be skipped."""
        rules = self._rules
        unread = ledger.estimate_unread_input()
        if rules.skips_max >= 0:
            is_allowed = (
                unread.share < 1 and ledger.tally.skipped + unread.records <= rules.skips_max
            )
            limit = format_count(rules.skips_max, "record")
        else:
            is_allowed = unread.share <= rules.skips_share_max
            limit = f"{100 * rules.skips_share_max:g} %"
        if is_allowed or not unread.share:
            return None
        return make_unread_input_failure(unread.share, limit, ledger.tally.shown().skipped)

    def _make_skip_limit_failure(self, count: int, known: Sequence[BadRecord]) -> Failure:
        tally = self._ledger.tally
        noun = "record or key" if count == 1 else "records and keys"
        many = f"{count} {noun} cannot be processed"
        limit = f"at most {self._rules.skips_max} may be"
        return make_skip_limit_failure(f"{many}, and {limit}", [*tally.shown().skipped, *known])


def count_records_to_keep(task: Task, failed: Failed) -> int:
    """Return the number of records to which a failed task is shortened, or 0 to keep all."""
    is_key = failed.suspect is not None and failed.suspect.phase == "reduce"
    if failed.cause is not Cause.DECLARED_BROKEN or is_key:
        return failed.records_max
    # A handed-over record comes first in its worker, or an earlier one could break that too.
    return max(0, failed.handovers[0].number - task.place[1])


def should_skip(task: Task, suspect: Suspect) -> bool:
    """Return whether later attempts should skip the suspected record."""
    if suspect.position < 0 or suspect.call == BETWEEN_CALLS:
        # There is no record to skip, for example because a combiner raised the exception, or
        # skipping it would lose an unknown number of items.
        return False
    return suspect.sure or any(_is_same_record(suspect, ending.suspect) for ending in task.endings)


def is_repeated_failure(task: Task, failed: Failed) -> bool:
    """Return whether the same failure has occurred before, making another retry futile."""
    if failed.failure.kind == TaskTimeoutError.__name__:
        return any(ending.kind == failed.failure.kind for ending in task.own_failures)
    suspect = failed.suspect
    if suspect is None or not suspect.cause:
        return False
    before = [ending.suspect for ending in task.endings if _is_same_record(suspect, ending.suspect)]
    return any(other is not None and other.cause == suspect.cause for other in before)


def _has_new_worker_failed(task: Task, failed: Failed) -> bool:
    """Return whether a failure is that of a set-up, or of a record that was handed over."""
    if failed.suspect is None:
        return failed.failure.kind == FunctionError.__name__
    return any(one.number == failed.suspect.position for one in task.handovers)


def _is_same_record(suspect: Suspect, other: Suspect | None) -> bool:
    """Return whether ``other`` is the same item as ``suspect``, or names only its record."""
    if other is None or other.call not in ("", BETWEEN_CALLS, suspect.call):
        return False
    return (suspect.phase, suspect.position) == (other.phase, other.position)
