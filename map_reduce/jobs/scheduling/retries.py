"""Decides which tasks are started again: after a failed attempt, and if an attempt is slow.

**After a failed attempt**, the task is tried again, without an input record, or it fails::

    an attempt failed                                     then the task
    ────────────────────────────────────────────────────  ─────────────────────────────────────
    for good (no pairs, an unhashable key, bad input)     fails
    with an exception at a record, the first time         is tried again, elsewhere, with care
    with the same exception at the same record again      fails: it would happen again
    for a reason that can be the node (a missing package) goes to every other node first
    with doubtful records, if records can be left out     is tried again (``evidence.py``)
    with an error that may pass (OSError, MemoryError)    is tried again, up to attempts_max
    with its process, killed or broken                    is tried again, up to attempts_max
    out of time                                           is tried again once

If the job allows bad input records to be left out, a worker itself leaves out those that raise or
give no pairs. Records that end the whole attempt are found here. The record that a careful attempt
was at is *convicted* if it is surely to blame (its process crashed on every node, or the
record took half of the attempt's time), or if two attempts ended at it. The next attempts leave it
out, and the task's failures are forgotten, so a task with many such records still ends.

**Backups.** A task on a slow node delays the whole job once all others are done. So nodes with free
slots that no task waits for get *backup attempts* at tasks that lag (Dean and Ghemawat 2004,
section 3.6). As in LATE (Zaharia et al. 2008), an attempt is judged by the time that it still
needs, not by its progress::

    expected    the time for a task of this size, from the last committed tasks: their
                median time, or median time per byte times the size, whichever is longer
    left        elapsed * (1 - progress) / progress, progress being the share of bytes that is
                done; if it has not grown for a while, half of the elapsed time

An attempt lags if ``left`` is well over ``expected``: then a new attempt will probably end first.
If no task is committed yet, as in a job with a single task, an attempt lags after half of its time
limit.

An attempt that still waits for a slot of its node is not backed up but moved. If other jobs have
these slots, the node says so. Then the attempt goes on to the next node that may be idle, first a
few times at once, later less and less often. A backup runs on another node than the first attempt,
and never on a node that has been slow itself. A task has at most two attempts at a time, and
backups use at most a quarter of the slots.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from map_reduce.errors import (
    BadRecordsError,
    ClusterError,
    CounterError,
    InputMissingError,
    JobCancelledError,
    NoNodeError,
    ProtocolError,
    Refused,
    TaskTimeoutError,
)
from map_reduce.jobs.scheduling.ledger import Ledger, ProgressCount
from map_reduce.jobs.scheduling.placement import Nodes
from map_reduce.jobs.scheduling.recovery import Commits
from map_reduce.jobs.scheduling.stored import Ending
from map_reduce.jobs.scheduling.tasks import Attempt, MapTask, NodeState, Task
from map_reduce.messages import (
    AttemptId,
    BadRecord,
    Failed,
    Failure,
    Outcome,
    Skipping,
    Source,
    Suspect,
    TaskRules,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.tally import DOUBTFUL_MAX, furthest

KNOWN_BAD_MAX = 100
"""How many input records of one task can end attempts. Each costs an attempt."""


class Blame:
    """Judges the failures and left-out input records of one job.

    Args:
        attempts_max: how many attempts at a task can fail through their own fault.
    """

    def __init__(self, rules: TaskRules, attempts_max: int, ledger: Ledger, nodes: Nodes) -> None:
        self._nodes = nodes
        self._rules = rules
        self._attempts_max = attempts_max
        self._ledger = ledger

    def verdict(self, attempt: Attempt, failed: Failed) -> Failure | None:
        """Note an attempt's failure. Returns the job's failure, or None to try again."""
        task, suspect = attempt.task, failed.suspect
        if not failed.retry:
            return with_those_before(failed.failure, self._ledger.tally.shown().skipped)
        node = attempt.node.member
        if failed.doubtful:
            if self._gains_evidence(task, node, failed):
                return None
        elif failed.is_local:
            task.avoid |= {node}
            task.unfit |= {node}
            if suspect is not None and suspect.sure:
                task.last_crash = suspect = furthest(suspect, task.last_crash or suspect)
            if self._fit_nodes(task):
                return None
        if self._rules.skips and suspect is not None and is_convicted(task, suspect):
            return self._convict(task, suspect)
        if repeats(task, failed):
            return with_unfit_nodes(task, repeated(task, failed.failure))
        task.endings = (*task.own_endings, Ending(attempt.id, node, failed.failure.kind, suspect))
        task.avoid |= {node}
        if len(task.endings) >= self._attempts_max:
            return with_unfit_nodes(task, gave_up(task, failed.failure))
        return None

    def _fit_nodes(self, task: Task) -> list[Member]:
        """The nodes that can run the task, as far as is known."""
        able = self._nodes.able(task.readers_only)
        return [node.member for node in able if node.member not in task.unfit]

    def _gains_evidence(self, task: Task, node: Member, failed: Failed) -> bool:
        """Note an attempt's doubtful records. Returns False if it ends a round that has confirmed
        no further record, which counts as a failed attempt."""
        task.avoid |= {node}
        task.unfit -= {node}
        task.evidence = evidence = task.evidence.after(node, failed.doubtful, failed.is_local)
        if not evidence.is_complete(self._fit_nodes(task)):
            return True
        task.evidence = evidence.concluded()
        return len(evidence.confirmed) < len(task.evidence.confirmed) <= DOUBTFUL_MAX

    def _convict(self, task: Task, suspect: Suspect) -> Failure | None:
        task.endings, task.unfit, task.last_crash = (), frozenset(), None
        if any(_same(suspect, known) for known in task.known_bad):
            return None  # by an attempt that began before this was known, such as a backup
        task.known_bad += (suspect,)
        known = [convicted.bad for convicted in task.known_bad]
        if 0 <= self._rules.skips_max < self._ledger.tally.skipped + len(known):
            return self._too_many(known)
        if len(known) > KNOWN_BAD_MAX:
            what = f"{len(known)} records of one task have each made an attempt fail, and at most"
            return too_many_bad(f"{what} {KNOWN_BAD_MAX} may be", known)
        return None

    def skipping(self, task: Task, node: NodeState) -> Skipping | None:
        """What an attempt at the task on this node can leave out, or None if nothing."""
        if not self._rules.skips:
            return None
        left = self._rules.skips_max
        confirmed = task.evidence.confirmed
        if task.evidence.nodes:
            confirmed = task.evidence.confirmed_for(node.member, self._fit_nodes(task))
        return Skipping(
            max(0, left - self._ledger.tally.skipped) if left >= 0 else -1,
            task.known_bad,
            tuple(sorted(confirmed)),
            any(other is not node for other in self._nodes.able(task.readers_only)),
        )

    def excess(self) -> Failure | None:
        """The job's failure if its user code has counted or left out more than allowed, else None.

        A limit that is a share is checked only when all records are mapped, or all keys reduced.
        """
        rules, ledger = self._rules, self._ledger
        tally = ledger.tally
        if too_much := tally.too_much():
            return too_many_counters(too_much)
        if not rules.skips or not tally.skipped:
            return None
        mapped = not ledger.maps_missing
        reduced = mapped and ledger.reduce_planned and not ledger.finals_missing
        if rules.skips_max >= 0:
            return self._too_many([]) if tally.skipped > rules.skips_max else None
        for whole, skipped, total, what in (
            (mapped, tally.records_skipped, ledger.records, "records"),
            (reduced, tally.keys_skipped, ledger.keys + tally.keys_skipped, "keys"),
        ):
            if whole and skipped > rules.skips_share_max * total:
                part = f"{skipped} of {total} {what} ({100 * skipped / total:.3g} %)"
                allowed = f"at most {100 * rules.skips_share_max:g} % may be"
                told = tally.shown().skipped
                return too_many_bad(f"{part} cannot be processed, and {allowed}", told)
        return None

    def _too_many(self, known: Sequence[BadRecord]) -> Failure:
        tally = self._ledger.tally
        many = f"{tally.skipped + len(known)} records and keys cannot be processed"
        limit = f"at most {self._rules.skips_max} may be"
        return too_many_bad(f"{many}, and {limit}", [*tally.shown().skipped, *known])


def is_convicted(task: Task, suspect: Suspect) -> bool:
    """Whether to leave the input record out from now on."""
    if suspect.position < 0:
        return False  # for example if a combiner raised: there is no record to leave out
    return suspect.sure or any(_same(suspect, ending.suspect) for ending in task.endings)


def repeats(task: Task, failed: Failed) -> bool:
    """Whether this failure has happened before, so that a third attempt is hopeless."""
    if failed.failure.kind == TaskTimeoutError.__name__:
        return any(ending.kind == failed.failure.kind for ending in task.own_endings)
    suspect = failed.suspect
    if suspect is None or not suspect.cause:
        return False
    before = [ending.suspect for ending in task.endings if _same(suspect, ending.suspect)]
    return any(other is not None and other.cause == suspect.cause for other in before)


def _same(one: Suspect, other: Suspect | None) -> bool:
    return other is not None and (one.phase, one.position) == (other.phase, other.position)


# ----------------------------------------------------------------------
# Losses that are not the task's fault: map outputs, lost with their nodes or one by one.
#
# An output is lost with its node, or when a reduce attempt could not fetch or use it. A single
# failure does not show which end of a fetch is at fault. So the output is given up, and from the
# second time on the reduce task also goes to another node. If outputs of a node cannot be fetched
# repeatedly, all of its outputs are given up, or else each would cost a reduce attempt.


FETCHES_FAILED_MAX = 3
"""After this many failed fetches from one node, all of its outputs are given up."""


class Losses:
    """Notes the losses of one job. The scheduler decides what follows for the tasks.

    Args:
        losses_max: how often a task can be lost.
    """

    def __init__(
        self,
        ledger: Ledger,
        nodes: Nodes,
        commits: Commits,
        account: ProgressCount,
        losses_max: int,
    ) -> None:
        self._ledger = ledger
        self._nodes = nodes
        self._commits = commits
        self._account = account
        self._losses_max = losses_max

    def count(self, task: Task, why: str) -> Failure | None:
        """Count one more loss of the task. Returns the job's failure if that is too many."""
        task.losses += 1
        return lost_too_often(task, why) if task.losses > self._losses_max else None

    def told(self, attempt: Attempt, sources: Sequence[Source]) -> str:
        """Say why a reduce attempt is lost."""
        task, at = attempt.task, attempt.node.member
        if task.losses:
            task.avoid |= {at}
        first, more = sources[0], len(sources) - 1
        others = f", nor {more} more" if more else ""
        return f"{at} could not fetch or use {first.name} from {first.node}{others}"

    def unusable(self, sources: Iterable[Source]) -> Iterator[tuple[NodeState, list[MapTask]]]:
        """Yield the nodes of outputs that could not be fetched or used, each with the tasks whose
        outputs there are given up. Outputs that have been given up since do not count."""
        named: dict[Address, set[str]] = {}
        for source in sources:
            named.setdefault(source.node, set()).add(source.name)
        for address, names in named.items():
            holder = self._nodes.at(address)
            lost = [] if holder is None else holder.outputs_named(names)
            if holder is None or not lost:
                continue
            holder.fetches_failed += 1
            if holder.fetches_failed >= FETCHES_FAILED_MAX:
                holder.fetches_failed = 0
                lost = list(holder.outputs)
            yield holder, lost

    def give_up(self, node: NodeState, tasks: Iterable[MapTask]) -> Iterator[MapTask]:
        """Give up outputs that are lost. Yields the tasks to run again: those that an unfinished
        reduce task still needs."""
        for task in tasks:
            if self._ledger.needs(task):
                output = self._ledger.lose_output(task)
                self._commits.lost(task)
                del node.outputs[task]
                self._account.take_back(output.counts)
                if self._nodes.get(node.member):
                    task.avoid |= {node.member}
                yield task


# ------------------------------------------------------------------ error messages


NAMED_MAX = 8
"""How many nodes a message names before it only counts the rest."""

BAD_NAMED_MAX = 5
"""How many bad input records a message names."""


def gave_up(task: Task, last: Failure) -> Failure:
    """The task's last failure, with how often and where it was tried."""
    if len(task.endings) == 1:
        return last
    tries = ", ".join(
        f"attempt {ending.attempt.number + 1} on {ending.node} ({ending.kind})"
        for ending in task.endings
    )
    return Failure(
        last.kind,
        f"{last.message}\nThis was the last of {len(task.endings)} failed attempts at "
        f"{task.phase} task {task.index}: {tries}.",
        last.exception,
        last.output,
        last.call,
    )


def repeated(task: Task, last: Failure) -> Failure:
    """The task failed twice in the same way."""
    tries = " and ".join(
        f"attempt {ending.attempt.number + 1} on {ending.node}" for ending in task.endings
    )
    return Failure(
        last.kind,
        f"{last.message}\nThe same has happened in {tries}, so it was not tried again.",
        last.exception,
        last.output,
        last.call,
    )


def with_unfit_nodes(task: Task, last: Failure) -> Failure:
    """Add the nodes on which the task has failed for a local reason, if there are several."""
    if len(task.unfit) < 2:
        return last
    names = _named_nodes(sorted(node.address for node in task.unfit))
    message = f"{last.message}\nThe task has failed on every node that could run it: {names}."
    return Failure(last.kind, message, last.exception, last.output, last.call)


def _named_nodes(addresses: Sequence[Address]) -> str:
    names = ", ".join(map(str, addresses[:NAMED_MAX]))
    more = len(addresses) - NAMED_MAX
    return f"{names} and {more} more nodes" if more > 0 else names


def too_many_bad(excess: str, skipped: Sequence[BadRecord]) -> Failure:
    """More input records or keys were left out than the job allows."""
    told = f"{excess} left out (on_bad_record). The first ones:{_listed(skipped)}"
    return Failure(BadRecordsError.__name__, told)


def with_those_before(last: Failure, skipped: Sequence[BadRecord]) -> Failure:
    """An attempt left out too much; add what other tasks have left out."""
    if last.kind != BadRecordsError.__name__ or not skipped:
        return last
    told = f"{last.message}\nOther tasks had already left out, among others:{_listed(skipped)}"
    return Failure(last.kind, told, output=last.output)


def _listed(skipped: Sequence[BadRecord]) -> str:
    return "".join(
        f"\n  {bad.where}{': ' if bad.record else ''}{bad.record}: {bad.error}"
        for bad in skipped[:BAD_NAMED_MAX]
    )


def lost_too_often(task: Task, last: str) -> Failure:
    return Failure(
        ClusterError.__name__,
        f"{task.phase} task {task.index} was lost {task.losses} times because of its nodes, the "
        f"last time because {last}. Check that the nodes stay up and can reach each other, then "
        "submit the job again.",
    )


def no_node(seconds: float) -> Failure:
    return Failure(
        NoNodeError.__name__,
        f"for {seconds:g} s there has been no node with worker slots to run the job's tasks. "
        "Start one, then submit the job again.",
    )


def all_refuse(seconds: float, last_refusal: tuple[Member, str] | None) -> Failure:
    """No node has accepted a task for ``seconds``."""
    last = ""
    if last_refusal is not None:
        node, reason = last_refusal
        last = f" The last to refuse was {node}: {reason or 'it gave no reason'}."
    return Failure(
        Refused.__name__,
        f"for {seconds:g} s no node has accepted a task of the job.{last} Check that the nodes "
        "can reach each other, then submit the job again.",
    )


def no_reader(seconds: float, path: str, readers: Sequence[Address]) -> Failure:
    """For ``seconds``, none of the nodes that see the file at ``path`` has been in the ring."""
    names = _named_nodes(readers)
    return Failure(
        InputMissingError.__name__,
        f"{path} can be read only on {names}, and none of these nodes has been in the ring for "
        f"{seconds:g} s. Start one of them, or make the file available to other nodes under the "
        "same path, then submit the job again.",
    )


def wrong_output(attempt: AttemptId, node: Member, outcome: Outcome) -> Failure:
    return Failure(
        ProtocolError.__name__,
        f"{attempt} on {node} ended with a {type(outcome).__name__} that does not belong to a "
        f"{attempt.phase} task. Check that all nodes run the same version.",
    )


def too_many_counters(what: str) -> Failure:
    return Failure(
        CounterError.__name__,
        f"{what}. To count many different things, return (thing, 1) pairs from map, and sum them "
        "in reduce",
    )


def cancelled(reason: str) -> Failure:
    return Failure(JobCancelledError.__name__, reason)
