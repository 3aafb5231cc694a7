"""The tally of an attempt: what it reports about the user's code, such as its counters."""

from collections import Counter
from collections.abc import Sequence

import msgspec
from msgspec.structs import replace

from map_reduce.errors import shortened
from map_reduce.messages.splits import BlockRef

COUNTERS_MAX = 100
"""Most counters of a job."""

COUNT_MAX = 1 << 62
"""Largest absolute value of a counter; it fits into a message with a margin."""

STACKS_MAX = 200
"""Most stacks of a profile: those that took the most time."""

STEPS_MAX = 100
"""Most steps of a pipeline that have metrics of their own: those that took the most time."""

BAD_RECORDS_KEPT_MAX = 100
"""Records skipped that an attempt or a job keeps for inspection; all are counted."""

BAD_NAMED_MAX = 5
"""How many bad records the message of an error looks at."""

LINE_CHARACTERS_MAX = 160
"""Most characters of an error that is shown while its run goes on."""

ERROR_KINDS_MAX = 10
"""Most classes of errors that a tally counts."""

DOUBTFUL_MAX = 200_000
"""Most doubtful records of a task: their identifiers must fit into a message."""


EQUAL_ITEM_ERROR = "EqualItemError"
"""The kind of a record that is skipped because an equal one has failed, with ``dedupe``."""


class BadRecord(msgspec.Struct, frozen=True, array_like=True):
    """A record, or a key of a reduce, that was skipped. Long texts are cut.

    ``where`` names it ("line 17 of /data/a.txt", "key 'x'"), ``record`` is its repr or "" if
    unknown, and ``error`` is the error. ``call``: the pickled call that failed, or b"" if that is
    long; only the user's own programs open it. ``kind``: the name of the error's class.
    ``frames``: as ``UserCodeFailure.frames``; only the first record of an attempt has them.
    """

    where: str
    record: str
    error: str
    call: bytes = b""
    kind: str = ""
    frames: str = ""

    @property
    def line(self) -> str:
        """The error and the record, in one short line."""
        error = shortened(" ".join(self.error.split()), LINE_CHARACTERS_MAX)
        item = f"item: {shortened(self.record)}" if self.record else self.where
        return f"{error} ({item})"


def format_bad_records(skipped: Sequence[BadRecord], has_frames: bool = True) -> str:
    """List the first records for a message: one for each error, and the frames of the first."""
    lines: dict[str, str] = {}
    for bad in skipped[:BAD_NAMED_MAX]:
        line = ": ".join(filter(None, (bad.where, bad.record, " ".join(bad.error.split()))))
        frames = bad.frames if has_frames and not lines else ""
        lines.setdefault(bad.error, f"\n  {line}{frames}")
    return "".join(lines.values())


class Failures(msgspec.Struct, frozen=True, array_like=True):
    """What has failed so far in work that still runs. It is only shown, and never stored.

    Attributes:
        count: the items that have failed for good.
        first: the error of the first of them, in one line.
        first_retried: the first error that led to another try.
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
    """The record ("map") or key ("reduce") of a task at which an attempt failed.

    ``position`` is the same in every attempt at the task: the number of the line or item, or the
    key's hash. ``cause`` is a word for the error; "" if the error can pass, such as a lost
    connection. ``sure``: a second failure is not needed as proof.
    """

    phase: str
    position: int
    bad: BadRecord
    cause: str = ""
    sure: bool = False


def furthest(*suspects: Suspect) -> Suspect:
    """The latest of the records at which attempts on different nodes have crashed. The earlier ones
    are not bad, since a node got past them. Keys have no order, so the first one counts."""
    keys = [suspect for suspect in suspects if suspect.phase != "map"]
    return keys[0] if keys else max(suspects, key=lambda suspect: suspect.position)


class Skipping(msgspec.Struct, frozen=True, array_like=True):
    """Which bad records an attempt may skip.

    ``left``: how many the attempt can skip; negative: any number. ``known``: those that ended
    earlier attempts; they are skipped without a try. ``confirmed``: doubtful records that are
    skipped if they fail again (``scheduling/jobs/bad_record_evidence.py``). ``has_other_nodes``:
    whether other nodes could run the task. ``lists_positions``: fill ``Tally.left_out``.
    ``keeps_output``: the attempt can return an output that is ``unconfirmed``. ``probe``: the
    numbers in the split of the only records to map; the attempt then makes no output
    (``execution/skipping/probe.py``).
    """

    left: int = -1
    known: tuple[Suspect, ...] = ()
    confirmed: tuple[int, ...] = ()
    has_other_nodes: bool = False
    lists_positions: bool = False
    keeps_output: bool = False
    probe: tuple[int, ...] = ()


class StepFigures(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The items and the sampled time of a step of a pipeline, or of other work of its tasks.

    ``kind`` is "read", "step", "write" or "other". ``number`` is that of the step, or of the source
    that is read. A count is None if these tasks have not seen that end of the step.
    """

    kind: str
    number: int
    name: str
    items_in: int | None = None
    items_out: int | None = None
    seconds: float = 0.0


OTHER_STEPS = StepFigures("other", 0, "other steps")
"""Has the time of the steps for which there is no room."""


class AnswerIds(msgspec.Struct, frozen=True, array_like=True):
    """Stored answers that items received, and their step
    (``execution/calls/shared_results.py``)."""

    step: str
    ids: tuple[int, ...]


class Tally(msgspec.Struct, frozen=True, array_like=True):
    """The user-code results of an attempt, or of all attempts of a job whose outputs count.

    ``counters`` are (name, count), sorted. ``skipped`` are the first records and keys that were
    skipped. ``stacks``, if the job asks for a profile, are the seconds that workers spent in
    functions, as "caller (file:line);callee (file:line)". ``uncertain``: how many tasks have
    skipped something that might not fail another time, such as after a lost connection.
    ``bad_blocks`` have all that was skipped, in order (``pickling/skipped_records.py``). If a job
    ends with many of these, ``bad_list`` is a block with their list instead. ``warnings`` are
    (subject, text), for the script (``util/user_warnings.py``). ``errors`` are the most frequent
    kinds of :class:`BadRecord`, with their numbers. ``total_loss`` says that in some stage all
    "records" or all "keys" were skipped, or that some were and no "items" remain. ``steps`` are
    those of a pipeline. ``answers`` are those of cached calls without ``dedupe``. ``left_out`` has
    the numbers of all items that an attempt of a loop has skipped. ``items_lost``: how many other
    items, at least, were discarded with bad records. ``further_items``: how many of the skipped
    records are bad items after the first one of their record or key, which no limit counts.
    ``unread_bytes``: the size of the files, or their rests, that an attempt has skipped.
    ``unread_share``: the largest share of such bytes in the input of a job's stage.
    ``has_printed``: a node keeps printed lines that nobody sees without asking.
    ``records_kept``: the sum of the good fractions of batches that have bad items.
    ``defaults``: how many of the skipped records have kept their places, because of ``default=``.
    ``extra_failed``: a batch that fails as a whole is one bad record; these are its other items.
    ``separated``: the bad items that were skipped alone, while others of their record went on.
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

    def without_frames(self) -> "Tally":
        """Return the tally for the cache, which stores none of the user's code."""
        return replace(self, skipped=tuple(replace(bad, frames="") for bad in self.skipped))


def rank_errors(counts: Counter[str]) -> tuple[tuple[str, int], ...]:
    """Return the ``errors`` of a tally."""
    ranked = sorted((+counts).items(), key=lambda error: (-error[1], error[0]))
    return tuple(ranked[:ERROR_KINDS_MAX])
