"""Lists a job's warnings, and builds the warning about its skipped records."""

from __future__ import annotations

from collections import Counter

from map_reduce.client.reporting.formatting import short_id
from map_reduce.client.reporting.tracebacks import replace_cell_file_names
from map_reduce.errors import shortened
from map_reduce.messages.tally import EQUAL_ITEM_ERROR, Tally
from map_reduce.util.plurals import format_count
from map_reduce.util.user_warnings import is_finding

EXAMPLE_CHARACTERS_MAX = 400


_TOTAL_LOSS_PREFIXES = {
    "records": "every record that was tried failed: ",
    "keys": "every key that was tried failed: ",
    "items": "every record failed or produced no item, so nothing is left: ",
}


def list_warnings(job_id: str, tally: Tally, flags: str = "") -> list[tuple[str, str]]:
    """Return the subject and message of each of a job's warnings.

    Args:
        flags: the command-line flags that select the job's cluster.
    """
    warnings = [warning for warning in tally.warnings if not is_finding(warning[0])]
    if not (tally.records_skipped or tally.keys_skipped):
        return warnings
    text = (
        f"{_TOTAL_LOSS_PREFIXES.get(tally.total_loss, '')}{_count(tally)} "
        f"{_describe_outcome(tally)}. "
        f"{_describe_unread_files(tally)}"
        f"{_describe_most_frequent(tally)}. "
        f"To see the first ones: map-reduce show {short_id(job_id)}{flags}. "
        "For all: job.bad_records(), pipeline.start().bad_records(), "
        "or in the shell --bad-records FILE"
    )
    return [(skipped_warning_subject(job_id), text), *warnings]


def skipped_warning_subject(job_id: str) -> str:
    """Return the subject of a job's warning about skipped records.

    It includes the job id, because one run can read the results of other jobs.
    """
    return f"left out by {job_id}"


def _count(tally: Tally) -> str:
    records = tally.records_skipped + tally.extra_failed
    counts = ((records, "bad record"), (tally.keys_skipped, "key"))
    parts = [f"{count:,} {noun}{'s' * (count > 1)}" for count, noun in counts if count]
    verb = "was" if records + tally.keys_skipped == 1 else "were"
    copies = dict(tally.errors).get(EQUAL_ITEM_ERROR)
    equal = f" ({copies:,} for being equal to a failed item)" if copies else ""
    failed = "batches or keys" if tally.keys_skipped else "batches"
    batches = f", including all items of the failed {failed}," if tally.extra_failed else ""
    return f"{' and '.join(parts)}{equal}{batches} {verb}"


def _describe_outcome(tally: Tally) -> str:
    skipped = "skipped, as on_bad_record allows"
    if tally.defaults == tally.records_skipped + tally.keys_skipped:
        return "given the default"
    return f"given the default ({tally.defaults:,}) or {skipped}" if tally.defaults else skipped


def _describe_unread_files(tally: Tally) -> str:
    if not tally.unread_share:
        return ""
    count = tally.unread_records
    records = f" (about {format_count(count, 'more record')})" if count else ""
    return (
        f"{100 * tally.unread_share:.3g} % of the input{records} is in files or parts that could "
        "not be read to their end. "
    )


def _describe_most_frequent(tally: Tally) -> str:
    """Describe the most frequent error type, with its most common message among the examples."""
    causes = (error for error in tally.errors if error[0] != EQUAL_ITEM_ERROR)
    # Jobs from earlier releases have no error counts.
    kind, count = next(causes, ("", 0))
    examples = [bad for bad in tally.skipped if (bad.kind or kind) == kind]
    times = "once" if count == 1 else f"{count:,} times"
    opening = "The most frequent error is" + (f" {kind} ({times})," if kind else "")
    if not examples:
        return opening.rstrip(",") if kind else "Their errors are not known"
    ((error, _),) = Counter(bad.error for bad in examples).most_common(1)
    where = next(bad.where for bad in examples if bad.error == error)
    example = shortened(
        f"{replace_cell_file_names(where)}: {error}", EXAMPLE_CHARACTERS_MAX
    ).rstrip(".")
    return f"{opening} for example at {example}" if kind else f"One of them is at {example}"
