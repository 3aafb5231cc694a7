"""Describes what a job with ``Options(cache=…)`` finds in the cache, and what it stores there.

These values are stored in job specifications, so the order of their fields is a format.
"""

from typing import Annotated

import msgspec

from map_reduce.messages.base import Count
from map_reduce.messages.base import ObjectTokens as ObjectTokens
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.splits import BlockRef
from map_reduce.messages.stages import StageProgress
from map_reduce.messages.tally import Tally

CacheKey = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-f]{32}\Z")]
"""The digest of everything that decides some work's output. Its entries are stored under it."""

EntryName = Annotated[str, msgspec.Meta(pattern=r"\A[0-9a-z][0-9a-z.-]{0,63}\Z")]
"""Tells the entries of one key apart."""


class CacheEntry(msgspec.Struct, frozen=True, array_like=True):
    """A file in the cache. ``ref`` is its block, if the cache is in a ring."""

    key: CacheKey
    name: EntryName
    size_bytes: Count
    ref: BlockRef | None = None


class CachedRange(msgspec.Struct, frozen=True, array_like=True):
    """The entry with the output of the records first … last - 1 of a split; without ``last``, of
    all from the first on."""

    first: Count
    last: Count | None
    entry: CacheEntry


class ContentStamp(msgspec.Struct, frozen=True, array_like=True):
    """The bytes start … end of a file when its job was submitted: their ``digest``, and the time
    at which the file had last changed; 0 if that time proves nothing. The time holds only for the
    file with this ``inode``."""

    path: str
    start: Count
    end: Count
    digest: bytes
    changed_ns: int = 0
    inode: int = 0


class GroupMember(msgspec.Struct, frozen=True, array_like=True):
    """A split that shares its task with others. The fields are those of :class:`CachedSplit`."""

    key: CacheKey
    place: str
    stamps: tuple[ContentStamp, ...]


class CachedSplit(msgspec.Struct, frozen=True, array_like=True):
    """A split whose output is stored in the cache.

    Attributes:
        place: a short digest of where its records come from. It is a part of the names of entries
            that depend on that, such as those with bad records.
        ranges: the entries that exist, in order and without overlaps.
        stamps: its files, which must be unchanged when an entry is stored.
        members: one for each split of a ``SplitGroup``. ``ranges`` then has the entry of each.
    """

    key: CacheKey
    place: str = ""
    ranges: tuple[CachedRange, ...] = ()
    stamps: tuple[ContentStamp, ...] = ()
    members: tuple[GroupMember, ...] = ()


class CachedInput(msgspec.Struct, frozen=True, array_like=True):
    """An input of a stage whose map outputs are cached. A job without stages has one, 0 and 0.

    Attributes:
        splits: one for each of its splits, if the client knows these; None for a split that cannot
            be cached.
        salt: if it does not, the key of each split is :func:`derive_key` of this and its number.
        combiner: a digest of the combiner of its map tasks, if they have one. It is a part of the
            names of their entries.
    """

    stage: Count
    input: Count
    splits: tuple[CachedSplit | None, ...] = ()
    salt: str = ""
    combiner: str = ""


class StoredStage(msgspec.Struct, frozen=True, array_like=True):
    """Describes a stage of a pipeline that has ended. Unlike its end, it is about no other stage.

    Attributes:
        edition: identifies the run of the stage, since two runs divide their output differently.
            It is the key of the entries with that output.
        place: that of its :class:`CachedStage`.
        counts: the number of items in each split of its output.
        has_sample: whether there is a sample of its keys.
        records, input_bytes: what it has read from sources.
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
    """A stage that is stored in the cache when it ends or, if it is ``stored``, does not run.

    Attributes:
        place: a digest of what else its bad records depend on, such as the lines of its steps.
        keeps_output: False if the output is not worth storing, unless it is broadcast.
        stamps: its files, which must be unchanged when it is stored.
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


class CachePlan(msgspec.Struct, frozen=True, array_like=True):
    """How a job uses the cache. ``summary`` tells people what is reused, and why the rest is
    not. ``groups_splits``: whether splits can share tasks; a job that an earlier release has begun
    must keep the tasks that it has."""

    inputs: tuple[CachedInput, ...]
    tokens: ObjectTokens = ()
    summary: str = ""
    stages: tuple[CachedStage, ...] = ()
    groups_splits: bool = False


class CacheWork(msgspec.Struct, frozen=True, array_like=True):
    """What one map attempt has to do with the cache. ``split`` lists only the entries that overlap
    its records. ``label`` is the name of its job, for listings of the cache."""

    split: CachedSplit
    tokens: ObjectTokens = ()
    label: str = ""
    combiner: str = ""  # as in CachedInput

    def locate(self, file_name: str) -> tuple[str, str]:
        """Return the key and the name for an entry that the attempt has made. In a group, the name
        of its file begins with the number of its split and a hyphen."""
        if not self.split.members:
            return self.split.key, file_name
        number, _, name = file_name.partition("-")
        return self.split.members[int(number)].key, name


def derive_key(*parts: str | bytes | int) -> str:
    """Return the key for the work that these values describe."""
    return digest_of(msgspec.msgpack.encode(parts)).hex()
