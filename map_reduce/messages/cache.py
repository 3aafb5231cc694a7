"""Describes what a job with ``Options(cache=…)`` reads from the cache and writes to it.

These values are stored in job specifications, so the order of their fields must not change.
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import Count
from map_reduce.messages.base import ObjectTokens as ObjectTokens
from map_reduce.messages.epoch import to_work_key
from map_reduce.messages.identifiers import Member, digest_of
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.stages import StageProgress
from map_reduce.messages.tally import Tally

CacheKey = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
"""The digest of everything that determines an output. Cache entries are stored under it."""

EntryName = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-z][0-9a-z.-]{0,63}\Z")]
"""The name that distinguishes the cache entries under one key."""


class CacheEntry(msgspec.Struct, frozen=True, array_like=True):
    """A file in the cache. ``ref`` is its block if the cache is stored in a ring."""

    key: CacheKey
    name: EntryName
    size_bytes: Count
    ref: BlockRef | None = None


class CachedRange(msgspec.Struct, frozen=True, array_like=True):
    """A cache entry with the output of the records first … last - 1 of a split.

    If ``last`` is None, the range extends to the end of the split.

    Attributes:
        checked: a digest of the entry's file states, if the script has checked them for the worker.
    """

    first: Count
    last: Count | None
    entry: CacheEntry
    checked: bytes = b""


class ContentStamp(msgspec.Struct, frozen=True, array_like=True):
    """A fingerprint of the bytes start … end of a file at the time its job was submitted.

    Attributes:
        digest: the digest of these bytes.
        changed_ns: the time of the file's last change, or 0 if that time is not reliable. It only
            applies to the file with this ``inode``.
    """

    path: str
    start: Count
    end: Count
    digest: bytes
    changed_ns: int = 0
    inode: int = 0


class GroupMember(msgspec.Struct, frozen=True, array_like=True):
    """A split that shares its task with other splits. See :class:`CachedSplit` for the fields."""

    key: CacheKey
    place: str
    stamps: tuple[ContentStamp, ...]


class CachedSplit(msgspec.Struct, frozen=True, array_like=True):
    """A split whose output is stored in the cache.

    Attributes:
        place: a short digest of the location of the split's records. It is included in the names of
            entries that depend on the location, such as entries with bad records.
        ranges: the existing entries, in order and without overlaps.
        stamps: the split's files, which must be unchanged when an entry is stored.
        members: for a ``SplitGroup``, one member per split. ``ranges`` then has each member's
            entry.
    """

    key: CacheKey
    place: str = ""
    ranges: tuple[CachedRange, ...] = ()
    stamps: tuple[ContentStamp, ...] = ()
    members: tuple[GroupMember, ...] = ()


class CachedInput(msgspec.Struct, frozen=True, array_like=True):
    """A stage input whose map outputs are cached.

    A job without stages has a single input, with ``stage`` and ``input`` both 0.

    Attributes:
        splits: one element per split, if the client knows the splits. An element is None if its
            split cannot be cached.
        salt: used if the client does not know the splits. Each split's key is then
            :func:`derive_key` of the salt and the split's number.
        combiner: a digest of the map tasks' combiner, if they have one. It is included in the names
            of their entries.
    """

    stage: Count
    input: Count
    splits: tuple[CachedSplit | None, ...] = ()
    salt: str = ""
    combiner: str = ""


class StoredStage(msgspec.Struct, frozen=True, array_like=True):
    """The cached description of a finished pipeline stage.

    Unlike ``StageEnd``, it includes nothing about earlier stages.

    Attributes:
        edition: identifies one run of the stage, because two runs may split their output
            differently. The entries with that output are stored under this key.
        place: the same as :attr:`CachedStage.place`.
        counts: the number of items in each split of the output.
        has_sample: whether a sample of the stage's keys is stored.
        records, input_bytes: the amount of input that the stage read from sources.
        batched_items: as in ``StageEnd``.
    """

    edition: CacheKey
    place: str
    counts: tuple[Count, ...]
    has_sample: bool
    summary: StageProgress
    tally: Tally
    records: Count
    input_bytes: Count
    tokens: ObjectTokens
    batched_items: Count = 0


class CachedStage(msgspec.Struct, frozen=True, array_like=True):
    """A stage that is cached when it finishes, or that is skipped because it is ``stored``.

    Attributes:
        place: a digest of the other things that the stage's bad records depend on, such as the
            source lines of its steps.
        keeps_output: False if the output is not worth storing, unless it is broadcast.
        stamps: the stage's input files, which must be unchanged when it is stored.
        blocks, sample: the output of the stored stage, if a stage that runs needs it.
    """

    number: Count
    key: CacheKey
    edition: CacheKey
    place: str = ""
    keeps_output: bool = True
    stamps: tuple[ContentStamp, ...] = ()
    stored: StoredStage | None = None
    blocks: tuple[BlockRef, ...] = ()
    sample: BlockRef | None = None


class FileTracking(msgspec.Struct, frozen=True, array_like=True):
    """How the attempts of a cached run record the files on which their outputs depend.

    Attributes:
        has_version: whether only the files that items name count.
        costly_steps: the numbers of the steps that can access files. 0 is a job without stages.
        editions: the key of the file notes of each stage that is stored, by the stage's number.
        label: the job's name, which is shown in listings of the cache.
    """

    has_version: bool = False
    costly_steps: frozenset[int] = frozenset()
    editions: dict[int, CacheKey] = {}
    label: str = ""


class CachePlan(msgspec.Struct, frozen=True, array_like=True):
    """Describes how a job uses the cache.

    Attributes:
        summary: explains to the user what is reused, and why the rest is not.
        groups_splits: unused. It holds the position of the later field in stored jobs.
    """

    inputs: tuple[CachedInput, ...]
    tokens: ObjectTokens = ()
    summary: str = ""
    stages: tuple[CachedStage, ...] = ()
    groups_splits: bool = False
    files: FileTracking = FileTracking()


class CacheWork(msgspec.Struct, frozen=True, array_like=True):
    """The information that a map attempt needs in order to read and write the cache.

    Attributes:
        split: lists only the entries that overlap the attempt's records.
        label: the job's name, which is shown in listings of the cache.
        combiner: as in :class:`CachedInput`.
    """

    split: CachedSplit
    tokens: ObjectTokens = ()
    label: str = ""
    combiner: str = ""

    def locate(self, file_name: str) -> tuple[str, str]:
        """Return the cache key and entry name for a file that the attempt has written.

        In a split group, the file name starts with the split's number and a hyphen.
        """
        if not self.split.members:
            return self.split.key, file_name
        number, _, name = file_name.partition("-")
        return self.split.members[int(number)].key, name


class CachedFunction(msgspec.Struct, frozen=True, array_like=True):
    """A function of the user's, whose slow calls are stored by item.

    Attributes:
        step, index: the number of the function's step, and its position among that step's
            functions. Both are 0 for the map function of a job.
        name: the step's label, for messages.
        key: the same key as if the step had call limits.
        has_results: whether the key had any results when the job was submitted.
        obstacle: why no call can be reused, or "". The key is then not used.
        owns_items: whether no other code can see what the function changes inside its item.
        uses_key: whether a job's map function can read its first argument.
        drops_items: whether the step discards each item after its call.
        passes_results: whether a later step gets the results themselves, rather than their pickles.
        has_version: whether only the files that an item or a result names can invalidate it.
    """

    step: int
    index: Count
    name: str
    key: str = ""
    has_results: bool = False
    obstacle: str = ""
    owns_items: bool = False
    uses_key: bool = True
    drops_items: bool = True
    passes_results: bool = False
    has_version: bool = False


class ItemCachePlan(msgspec.Struct, frozen=True, array_like=True):
    """The functions of a job that are cached by item.

    Attributes:
        run: a random key that identifies the run. A loop or a ``take`` is one run of several jobs.
        is_series: whether the run can have several jobs.
        label: the job's name, which is shown in listings of the cache.
        registry: the node that assigns each chunk of results to the node that grants them.
    """

    run: CacheKey
    is_series: bool
    label: str
    registry: Member
    functions: tuple[CachedFunction, ...]
    tokens: ObjectTokens

    @property
    def notes_key(self) -> str:
        """The key of the notes that say which results the run is already using."""
        return derive_work_key("results in use", self.run)


def derive_key(*parts: str | bytes | int) -> str:
    """Return a digest of these values, in the form of a cache key that has no epoch."""
    return digest_of(msgspec.msgpack.encode(parts)).hex()


def derive_work_key(*parts: str | bytes | int) -> str:
    """Return the cache key for the work that these values describe, in the current epoch."""
    return to_work_key(derive_key(*parts))
