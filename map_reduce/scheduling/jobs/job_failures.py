"""Builds the error messages with which the scheduler fails a job."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from map_reduce.errors import (
    BadRecordsError,
    ClusterError,
    CounterError,
    InputMissingError,
    JobCancelledError,
    NoNodeError,
    ProtocolError,
    Refused,
)
from map_reduce.messages import AttemptId, BadRecord, Failed, Failure, Outcome
from map_reduce.messages.identifiers import Address, Member
from map_reduce.messages.tally import format_bad_records
from map_reduce.scheduling.jobs.tasks import Task
from map_reduce.util.hints import format_mib, mentions_full_disk
from map_reduce.util.plurals import format_count

CANCELLED = "the job was cancelled"

NAMED_MAX = 8
"""Maximum number of nodes to list by name in an error message."""


def retries_exhausted(task: Task, last: Failure) -> Failure:
    """Return a task's last failure, extended with a list of its failed attempts."""
    if len(task.endings) == 1:
        return last
    tries = ", ".join(
        f"attempt {ending.attempt.number + 1} on {ending.node} ({ending.kind})"
        for ending in task.endings
    )
    return replace(
        last,
        message=f"{last.message}\nThis was the last of {len(task.endings)} failed attempts at "
        f"{task.phase} task {task.index}: {tries}.",
    )


def repeated(task: Task, last: Failure) -> Failure:
    """Return the failure for a task that failed twice in the same way."""
    tries = " and ".join(
        f"attempt {ending.attempt.number + 1} on {ending.node}" for ending in task.endings
    )
    return replace(
        last, message=f"{last.message}\nThe same happened in {tries}, so it was not tried again."
    )


def declared_twice(task: Task, failed: Failed) -> Failure:
    """Return the failure for a record that has raised ``WorkerBrokenError`` in two workers."""
    note = "The worker was replaced, and the new worker raised this error too."
    if failed.record > task.place[1]:
        note += (
            " That worker first had to repeat the task's earlier calls. If these can break it, "
            "make them in a map step with retry=1, which repeats no successful call."
        )
    return replace(failed.failure, message=f"{failed.failure.message}\n{note}")


def explain_first_failure(first: Failed, last: Failed, verdict: Failure) -> Failure:
    """Return a task's final failure, which includes its first error if that was another one.

    A retry repeats a task's side effects, so an insert can then fail at a row that it has already
    written. Such an error must not hide the one that caused the retry.

    Args:
        verdict: the last attempt's failure, as it would be reported otherwise.
    """
    if verdict.kind != last.failure.kind or _is_same_error(first, last):
        return verdict
    repeated_task = "the task was repeated, with its side effects"
    if _is_root_cause(first, last):
        note = f"After this error, {repeated_task}. It then failed with {_summarize(last)}"
        return replace(first.failure, message=f"{first.failure.message}\n{note}")
    note = f"The first attempt had failed with {_summarize(first)}\nSo {repeated_task}."
    return replace(verdict, message=f"{verdict.message}\n{note}")


def explain_postponed_failure(postponed: Failure, last: Failed) -> Failure:
    """Return the failure that a call in a new worker was meant to avert, with that call's error."""
    note = f"A call in a new worker then failed with {_summarize(last)}"
    return replace(postponed, message=f"{postponed.message}\n{note}")


def _is_same_error(first: Failed, last: Failed) -> bool:
    # Only a traced attempt knows the record at which it has crashed or timed out.
    if first.suspect is None or last.suspect is None:
        return first.failure.kind == last.failure.kind
    return first.suspect.bad.error == last.suspect.bad.error


def _is_root_cause(first: Failed, last: Failed) -> bool:
    """Return whether a task's first error would still occur if its last error were fixed."""
    earlier = first.suspect
    later = last.suspect
    if earlier is None or later is None or not (first.failure.exception and last.failure.exception):
        return False
    # The first error can have been transient, or specific to its node.
    if first.is_local or not earlier.cause:
        return False
    # Only records have an order. The position of a key is its hash.
    if earlier.phase == "map" and (later.phase != "map" or later.position != earlier.position):
        # A position of -1 stands for the task's last batch.
        is_before = earlier.position < 0 or 0 <= later.position < earlier.position
        return later.phase == "map" and is_before
    # Nothing shows which error is the cause, so programs must still be able to catch the last one.
    return earlier.cause == later.cause


def _summarize(failed: Failed) -> str:
    if failed.suspect is not None:
        bad = failed.suspect.bad
        return f"{' '.join(bad.error.split())} ({bad.where})"
    headline = failed.failure.message.partition("\n")[0]
    return f"{failed.failure.kind} ({headline})"


def append_unfit_nodes(task: Task, last: Failure) -> Failure:
    """Append the nodes on which a task had node-specific errors, if there are several."""
    if len(task.unfit) < 2:
        return last
    names = _format_node_names(sorted(node.address for node in task.unfit))
    message = f"{last.message}\nThe task failed on every node that could run it: {names}."
    return replace(last, message=message)


def _format_node_names(addresses: Sequence[Address]) -> str:
    names = ", ".join(map(str, addresses[:NAMED_MAX]))
    more = len(addresses) - NAMED_MAX
    return f"{names} and {format_count(more, 'more node')}" if more > 0 else names


def make_skip_limit_failure(excess: str, skipped: Sequence[BadRecord]) -> Failure:
    """Return the failure for a job that exceeded its limit on skipped records or keys."""
    message = f"{excess} skipped (on_bad_record). The first ones:{format_bad_records(skipped)}"
    return Failure(BadRecordsError.__name__, message)


def make_unread_input_failure(share: float, limit: str, skipped: Sequence[BadRecord]) -> Failure:
    """Return the failure for a job whose damaged files exceed its limit on skipped records."""
    # Only the bad record of a damaged file has no content.
    files = [bad for bad in skipped if not bad.record] or skipped
    return Failure(
        BadRecordsError.__name__,
        f"{100 * share:.3g} % of the input is in files or parts that cannot be read to their end, "
        f"and at most {limit} may be skipped (on_bad_record). Their missing records cannot be "
        "counted, so they count in full. Repair or omit them, or accept any loss with "
        f'on_bad_record="skip". The first ones:{format_bad_records(files)}',
    )


def append_earlier_skips(last: Failure, skipped: Sequence[BadRecord]) -> Failure:
    """If an attempt exceeded the skip limit, append an example of what other tasks skipped."""
    if last.kind != BadRecordsError.__name__ or not skipped:
        return last
    example = format_bad_records(skipped[:1], has_frames=False)
    message = f"{last.message}\nOther tasks had already skipped some, including:{example}"
    return Failure(last.kind, message, output=last.output)


def describe_excess(shares: Iterable[tuple[int, int, str]], share_max: float) -> str:
    """Describe a phase's losses if together they exceed ``share_max``, or else return "".

    Args:
        shares: for each level, the number of bad items, the number of all items, and their name.
            A level loses its share of what the earlier levels have left.
    """
    # The fraction stays in ints, so that a loss at exactly the limit is allowed.
    kept = whole = 1
    parts = []
    for bad, total, what in shares:
        if bad > 0:
            count = max(bad, total)
            kept *= count - bad
            whole *= count
            parts.append(f"{bad} of {total} {what} ({100 * bad / count:.3g} %)")
    if (whole - kept) / whole <= share_max:
        return ""
    return f"{' and '.join(parts)} cannot be processed, and at most {100 * share_max:g} % may be"


def make_loss_limit_failure(task: Task, last: str) -> Failure:
    return Failure(
        ClusterError.__name__,
        f"{task.phase} task {task.index} was lost {task.losses} times because of its nodes, the "
        f"last time because {last}. {_hint_for_node_failure(last)}",
    )


def changed_skips(task: Task) -> Failure:
    """Return the failure for a rerun whose output differs from the one that was reduced."""
    return Failure(
        BadRecordsError.__name__,
        f"map task {task.index} ran again during a shuffle because its output was lost, and "
        "different records failed the second time. Some keys were already reduced, so the result "
        "would mix both runs. Run the job again, and pass retry= to a step that fails only "
        "sometimes.",
    )


def _hint_for_node_failure(reason: str) -> str:
    if mentions_full_disk(reason):
        return "Submit the job again when the disks have room."
    return "Check that the nodes stay up and can reach each other, then submit the job again."


def append_required_space(last: Failure, needed_bytes: float, nodes: int) -> Failure:
    """If a job failed because of full disks, append the space that it needs, if known."""
    if not (needed_bytes and nodes and mentions_full_disk(last.message)):
        return last
    return replace(
        last,
        message=f"{last.message}\nJudging by its finished tasks, the job needs at least "
        f"{format_mib(needed_bytes)} on the disks of {format_count(nodes, 'node')}, copies "
        f"included: {format_mib(needed_bytes / nodes)} for each node.",
    )


def make_no_node_failure(seconds: float) -> Failure:
    return Failure(
        NoNodeError.__name__,
        f"for {seconds:g} s there has been no node with worker slots to run the job's tasks. "
        "Start one, then submit the job again.",
    )


def make_missing_packages_failure(seconds: float) -> Failure:
    return Failure(
        NoNodeError.__name__,
        f"for {seconds:g} s there has been no node that has the job's packages and can run its "
        "tasks. `map-reduce doctor` shows what the nodes lack, and how to install it. "
        "Then submit the job again.",
    )


def make_no_gpus_failure(gpus: int) -> Failure:
    """Return the failure for ``gpus_per_worker=gpus``, or for ``on_gpu`` if ``gpus`` is 0."""
    if not gpus:
        return make_gpus_lost_failure(0, 0.0)
    return Failure(
        NoNodeError.__name__,
        f"the job has gpus_per_worker={gpus}, but no node has that many GPUs. A node uses the GPUs "
        "listed in MR_GPUS when it starts, or else in CUDA_VISIBLE_DEVICES, or else all NVIDIA "
        "GPUs on its machine. Start a node with enough GPUs, or remove the option.",
    )


def make_gpus_lost_failure(gpus: int, seconds: float) -> Failure:
    """Return the failure after a wait for a GPU node. ``gpus`` is 0 for ``on_gpu``."""
    need = f"gpus_per_worker={gpus}" if gpus else "an on_gpu function"
    amount = "that many GPUs" if gpus else "a GPU"
    wait = f", and none became available within {seconds / 60:g} minutes" if seconds else ""
    return Failure(
        NoNodeError.__name__,
        f"the job has {need}, but it lost its last node with {amount}{wait}. Start such a node, "
        "check it with `map-reduce status`, then submit the job again.",
    )


def all_nodes_rejected(seconds: float, last_refusal: tuple[Member, str] | None) -> Failure:
    """Return the failure for a job whose tasks no node has accepted for ``seconds``."""
    last = ""
    if last_refusal is not None:
        node, reason = last_refusal
        last = f" The last to refuse was {node}: {reason or 'it gave no reason'}."
    return Failure(
        Refused.__name__,
        f"for {seconds:g} s no node has accepted a task of the job.{last} "
        f"{_hint_for_node_failure(last)}",
    )


def make_no_reader_failure(seconds: float, path: str, readers: Sequence[Address]) -> Failure:
    """Return the failure for a job that had no node with access to ``path`` for ``seconds``."""
    names = _format_node_names(readers)
    return Failure(
        InputMissingError.__name__,
        f"{path} can be read only on {names}, and none of these nodes has been in the ring for "
        f"{seconds:g} s. Start one of them, or make the file available to other nodes under the "
        "same path, then submit the job again.",
    )


def make_invalid_output_failure(attempt: AttemptId, node: Member, outcome: Outcome) -> Failure:
    return Failure(
        ProtocolError.__name__,
        f"{attempt} on {node} ended with a {type(outcome).__name__} that does not belong to a "
        f"{attempt.phase} task. `map-reduce doctor` shows if the nodes run different versions.",
    )


def too_many_counters(what: str) -> Failure:
    return Failure(
        CounterError.__name__,
        f"{what}. To count many different things, return (thing, 1) pairs from map, and sum them "
        "in reduce",
    )


SCRIPT_ABSENT = Failure(JobCancelledError.__name__, "its script has ended or lost its connection")
"""The failure that is shown for a loop while its script is disconnected.

The job history recognises this failure by its exact message.
"""


def cancelled(reason: str) -> Failure:
    return Failure(JobCancelledError.__name__, reason)
