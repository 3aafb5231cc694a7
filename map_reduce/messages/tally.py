"""Defines the tally: an attempt's report on user code, such as counters and skipped records."""

from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain

import msgspec
from msgspec.structs import replace

from map_reduce.errors import shortened
from map_reduce.messages.splits import BlockRef

COUNTERS_MAX = 100
"""Maximum number of counters per job."""

COUNT_MAX = 1 << 62
"""Maximum absolute value of a counter. It leaves headroom below a message's integer limit."""

STACKS_MAX = 200
"""Maximum number of stacks in a profile. The stacks that took the most time are kept."""

STEPS_MAX = 100
"""Maximum number of pipeline steps with their own metrics. The slowest steps are kept."""

BAD_RECORDS_KEPT_MAX = 100
"""Maximum number of skipped records that are kept for inspection. All of them are counted."""

BAD_RECORDS_SHOWN_MAX = 5
"""Maximum number of bad records that are used to build an error message."""

LINE_CHARACTERS_MAX = 160
"""Maximum length of an error message that is displayed while the run continues."""

ERROR_KINDS_MAX = 10
"""Maximum number of exception classes that a tally counts separately."""

UNCONFIRMED_FAILURES_MAX = 200_000
"""Maximum number of unconfirmed failures per task, so that their ids fit into a message."""


EQUAL_ITEM_ERROR = "EqualItemError"
"""Error kind of a record that ``dedupe`` skips because an equal record has failed."""

BETWEEN_CALLS = "between calls"
"""``Suspect.call`` if a record has become several items, and none of them can be blamed."""


class BadRecord(msgspec.Struct, frozen=True, array_like=True):
    """A skipped input record or reduce key. Long strings are truncated.

    Attributes:
        where: identifies it, for example "line 17 of /data/a.txt" or "key 'x'".
        record: its repr, or "" if that is unknown.
        error: the error message.
        call: the pickled call that failed, or b"" if it is too large. Only the user's own programs
            unpickle it.
        kind: the name of the exception class.
        frames: as in ``UserCodeFailure.frames``. Only an attempt's first bad record has them.
    """

    where: str
    record: str
    error: str
    call: bytes = b""
    kind: str = ""
    frames: str = ""

    @property
    def line(self) -> str:
        """A short one-line summary of the error and the record."""
        error = shortened(" ".join(self.error.split()), LINE_CHARACTERS_MAX)
        item = f"item: {shortened(self.record)}" if self.record else self.where
        return f"{error} ({item})"


def format_bad_records(skipped: Sequence[BadRecord], has_frames: bool = True) -> str:
    """Format the first bad records for a message: one per error, with the first's traceback."""
    lines: dict[str, str] = {}
    for bad in skipped[:BAD_RECORDS_SHOWN_MAX]:
        line = ": ".join(filter(None, (bad.where, bad.record, " ".join(bad.error.split()))))
        frames = bad.frames if has_frames and not lines else ""
        lines.setdefault(bad.error, f"\n  {line}{frames}")
    return "".join(lines.values())


class Failures(msgspec.Struct, frozen=True, array_like=True):
    """The failures so far in work that is still running. They are displayed, but never stored.

    Attributes:
        count: the number of items that have failed permanently.
        first: the one-line error of the first such item.
        first_retried: the first error that caused a retry.
    """

    count: int = 0
    first: str = ""
    first_retried: str = ""

    def __add__(self, later: "Failures") -> "Failures":
        return Failures(
            self.count + later.count,
            self.first or later.first,
            self.first_retried or later.first_retried,
        )


class Suspect(msgspec.Struct, frozen=True, array_like=True):
    """The record (phase "map") or key (phase "reduce") at which an attempt failed.

    Phase "item" identifies one item of a batch (``execution/calls/batch_search.py``).

    Attributes:
        position: the line or item number, or the key's hash. It is the same in every attempt at the
            task.
        cause: a short code for the error, or "" if the error may be transient, such as a lost
            connection.
        sure: whether the record counts as bad without a second failure to confirm it.
        call: identifies a step's call for one of the record's items, or is "" for the whole record
            (``execution/tracking/step_tracer.py``).
    """

    phase: str
    position: int
    bad: BadRecord
    cause: str = ""
    sure: bool = False
    call: str = ""


class Handover(msgspec.Struct, frozen=True, array_like=True):
    """A record whose next call runs in a new worker (``execution/diagnostics/worker_health.py``).

    Attributes:
        number: the record's number in its split, a key's hash, or -1 if there is no such record.
        calls: the number of calls that the record has had, in a step with call limits. For a
            ``Pool`` chunk, it is the number of items that have succeeded.
        is_declared: whether it has raised ``WorkerBrokenError``. Its next call then runs alone, so
            that no other record can break the new worker first.
        results: the pickled results of those items of a chunk, unless they are too large.
    """

    number: int
    calls: int = 0
    is_declared: bool = False
    results: bytes = b""


def find_furthest_record(*suspects: Suspect) -> Suspect:
    """Return the suspected record that is furthest into the input.

    Each suspect is a record at which an attempt has crashed on a different node. The earlier
    records are not bad, since a node got past them. Keys have no order, so if any suspect is a key,
    the first key is returned.
    """
    keys = [suspect for suspect in suspects if suspect.phase != "map"]
    return keys[0] if keys else max(suspects, key=lambda suspect: suspect.position)


class Skipping(msgspec.Struct, frozen=True, array_like=True):
    """Specifies which bad records an attempt may skip.

    Attributes:
        left: the number of records that the attempt may skip; negative for no limit.
        known: the records that made earlier attempts fail. They are skipped without being tried.
        confirmed: records with an unconfirmed failure, which are skipped if they fail again
            (``scheduling/jobs/bad_record_evidence.py``).
        has_other_nodes: whether other nodes could run the task.
        lists_positions: whether to fill in ``Tally.left_out``.
        keeps_output: whether the attempt may return an output that is ``unconfirmed``.
        probe: if not empty, the attempt maps only the records with these numbers in the split, and
            produces no output (``execution/map/probe.py``).
        broken_workers: the number of earlier attempts that failed in a broken worker. If there are
            any, records are processed one by one, to find the record that breaks workers.
        needs_default: whether only the failures that get a step's default can be skipped.
    """

    left: int = -1
    known: tuple[Suspect, ...] = ()
    confirmed: tuple[int, ...] = ()
    has_other_nodes: bool = False
    lists_positions: bool = False
    keeps_output: bool = False
    probe: tuple[int, ...] = ()
    broken_workers: int = 0
    needs_default: bool = False


class StepFigures(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """Item counts and sampled time for a pipeline step, or for other work of its tasks.

    Attributes:
        kind: "read", "step", "write" or "other".
        number: the number of the step, or of the source that is read.
        items_in, items_out: None if these tasks have not observed that side of the step.
    """

    kind: str
    number: int
    name: str
    items_in: int | None = None
    items_out: int | None = None
    seconds: float = 0.0


OTHER_STEPS = StepFigures("other", 0, "other steps")
"""Catch-all entry for the time of the steps beyond ``STEPS_MAX``."""


VALUES_PHASE = "values"
"""The ``LevelCount.phase`` of the values that a fold or an aggregate has lost."""


class LevelCount(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The items that a phase's n-th ``flat_map``, ``map_batches`` or join has produced.

    ``level`` is that n, and ``bad`` is how many of the items have been skipped.
    """

    phase: str
    level: int
    items: int = 0
    bad: int = 0


def add_levels(*parts: Iterable[LevelCount]) -> tuple[LevelCount, ...]:
    """Return the sum of the counts for each phase and level."""
    sums: dict[tuple[str, int], tuple[int, int]] = {}
    for count in chain(*parts):
        items, bad = sums.get((count.phase, count.level), (0, 0))
        sums[count.phase, count.level] = items + count.items, bad + count.bad
    return tuple(LevelCount(*key, *sums[key]) for key in sorted(sums))


class AnswerIds(msgspec.Struct, frozen=True, array_like=True):
    """The ids of the cached call results that a step's items received.

    See ``execution/calls/shared_results.py``.
    """

    step: str
    ids: tuple[int, ...]


class Tally(msgspec.Struct, frozen=True, array_like=True):
    """The report on user code from one attempt, or from all committed attempts of a job.

    Attributes:
        counters: sorted (name, count) pairs.
        skipped: the first records and keys that were skipped.
        stacks: if the job is profiled, the seconds that workers spent in each call stack, written
            as "caller (file:line);callee (file:line)".
        uncertain: the number of tasks that skipped something because of a possibly transient error,
            such as a lost connection, or whose output must not be cached for another reason.
        bad_blocks: the blocks that contain everything that was skipped, in order
            (``pickling/skipped_records.py``).
        bad_list: a block that lists the ``bad_blocks`` instead, if a job finishes with many.
        warnings: (subject, text) pairs for the script (``util/user_warnings.py``).
        errors: the most frequent kinds of :class:`BadRecord`, with their counts.
        total_loss: "records" or "keys" if some stage skipped all of them, or "items" if it skipped
            some and no items remain.
        steps: the metrics of a pipeline's steps.
        answers: the results used by cached calls without ``dedupe``.
        left_out: the numbers of all items that a loop's attempt has skipped.
        items_lost, records_kept, separated, file_readers: unused. They hold the positions of the
            later fields in finished jobs, histories and cached stages.
        further_items: how many of the skipped records a percentage does not count as records. They
            are in ``levels``, or are additional bad items of a batch with ``per_item``.
        unread_files, unread_bytes: the number and size of the files and parts that an attempt
            could not read to their end (``scheduling/jobs/unread_input.py``).
        unread_share: the largest fraction of any stage's input that such files make up.
        unread_records: their estimated number of records, apart from one bad record for each file.
        has_printed: whether a node has printed lines that the user only sees on request.
        defaults: how many of the skipped records were replaced by the ``default=`` value.
        extra_failed: the additional items of batches that failed as a whole, and of a fold's or an
            aggregate's skipped keys. Each batch or key is also counted as one record or key.
        file_change: describes the first changed file that has caused a managed call.
        clean_ups: a (node, log id) pair for the workers that need a clean-up. The id is "" unless
            they hold data (``workers/clean_up_log.py``).
        levels: an attempt's items that are not records or keys. A job's tally omits them.
        file_notes: the digests of the notes that list a stored stage's files (``cache/stages.py``).
    """

    counters: tuple[tuple[str, int], ...] = ()
    records_skipped: int = 0
    keys_skipped: int = 0
    skipped: tuple[BadRecord, ...] = ()
    stacks: tuple[tuple[str, float], ...] = ()
    uncertain: int = 0
    bad_blocks: tuple[BlockRef, ...] = ()
    bad_list: BlockRef | None = None
    warnings: tuple[tuple[str, str], ...] = ()
    errors: tuple[tuple[str, int], ...] = ()
    total_loss: str = ""
    steps: tuple[StepFigures, ...] = ()
    answers: AnswerIds | None = None
    left_out: tuple[int, ...] = ()
    items_lost: int = 0
    further_items: int = 0
    unread_bytes: int = 0
    unread_share: float = 0.0
    has_printed: bool = False
    records_kept: float = 0.0
    defaults: int = 0
    extra_failed: int = 0
    separated: int = 0
    file_readers: int = 0
    unread_files: int = 0
    unread_records: int = 0
    clean_ups: tuple[tuple[str, str], ...] = ()
    levels: tuple[LevelCount, ...] = ()
    file_notes: tuple[bytes, ...] = ()
    file_change: str = ""

    def without_frames(self) -> "Tally":
        """Return a copy without tracebacks, because the cache must not store the user's code."""
        return replace(self, skipped=tuple(replace(bad, frames="") for bad in self.skipped))


def rank_errors(counts: Counter[str]) -> tuple[tuple[str, int], ...]:
    """Return the most frequent error kinds with their counts, for ``Tally.errors``."""
    ranked = sorted((+counts).items(), key=lambda error: (-error[1], error[0]))
    return tuple(ranked[:ERROR_KINDS_MAX])
