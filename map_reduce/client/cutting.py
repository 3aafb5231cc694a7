"""Cut an input into splits.

They have small data inline, files by their paths, and everything else as blocks.
"""

from __future__ import annotations

import itertools
from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence, Sized
from itertools import islice
from typing import TYPE_CHECKING, Any

from map_reduce.client.inputs import AnyInput, FileInput, ItemInput, RingInput
from map_reduce.errors import ClusterError
from map_reduce.messages import (
    BlockRef,
    BlockText,
    CheckFiles,
    FilesSeen,
    FileStamp,
    InlineItems,
    Split,
    UnreadFile,
    UnreadFiles,
    size_bytes_of,
)
from map_reduce.messages.identifiers import Member
from map_reduce.readers.frames import FrameRows
from map_reduce.server.configs import ITEMS_PER_CHUNK
from map_reduce.session.cluster import Access
from map_reduce.shipping.items import pickle_items
from map_reduce.tuples import NamedTuple
from map_reduce.util.lazy import Late

if TYPE_CHECKING:
    from map_reduce.client import lasting as lasting_items
    from map_reduce.client import odd_rows
    from map_reduce.client import text as text_files
    from map_reduce.client.samples import SampleInput
    from map_reduce.client.text import TextBlock
    from map_reduce.readers import lines
else:  # only for files and iterators
    lasting_items = Late("map_reduce.client.lasting")
    text_files = Late("map_reduce.client.text")
    odd_rows = Late("map_reduce.client.odd_rows")
    lines = Late("map_reduce.readers.lines")


def lasting(items: Iterable[Any]) -> Iterator[Any]:
    """Yield the same items, none of which changes later.

    Raises:
        InputTypeError: an item has changed, although the first items had not.
        Exception: any exception that ``items`` raises.
    """
    source = iter(items)
    if isinstance(items, Sized) and type(items).__module__ in ("builtins", "collections"):
        return source  # a list or another collection that keeps its items
    return lasting_items.watched(source)


# ----------------------------------------------------------------------
# Cut items into chunks that are each worth a task.
#
# The smallest chunk has ``ITEMS_PER_CHUNK`` items. Chunks grow with the input, up to about
# ``CHUNK_BYTES_TARGET`` of pickled items, so that each slot gets a handful of tasks. If the input's
# length is known, the chunks have equal sizes, but for the last ones (``LAST_SHARES``); otherwise
# each has twice the items of the previous one. The cut never changes the result, only the time.
#
# A few small items are one task, which also reduces: usually it is over before a second task could
# begin. If not, it gives items back, and others map them (``jobs/scheduling/scheduler.py``).


TASKS_PER_SLOT = 4
"""Tasks for each slot if the input's length is known and its size allows it."""

FEW_CHUNKS = 8
"""Up to so many of the smallest chunks are one task if the items are small."""

FEW_BYTES_MAX = 64 << 10
"""The size of such a task, about."""

CHUNK_BYTES_TARGET = 4 << 20
CHUNK_BYTES_MAX = 64 << 20
"""A larger chunk is halved, down to single items."""

LAST_SHARES = (4, 2, 1)
"""Slots never work at the same speed, so some wait while others map their last split. To shorten
that wait, each slot's last two splits are a half and a quarter as long as the others."""

_UNMEASURED_ITEMS_MAX = 1024
"""The most items in the first chunk, because their size is not known yet."""


def last_shares(pieces: int, slots: int) -> list[int]:
    """Return the relative sizes of a job's last splits, about ``pieces`` of them, so that all slots
    end at about the same time."""
    rounds = round(pieces / slots)
    if slots == 1 or rounds < 2:
        return [1] * pieces
    usual, *shorter = LAST_SHARES
    return [share for share in [usual] * (rounds - 1) + shorter for _ in range(slots)]


def chunk_sizes(length: int, slots: int, items_per_chunk: int) -> list[int]:
    """Return the number of items in each chunk, if their bytes are no limit. The last chunk can
    have fewer."""
    chunks = max(1, min(slots * TASKS_PER_SLOT, length // items_per_chunk))
    shares = last_shares(chunks, slots)
    total = sum(shares)
    if len(shares) == chunks or length < items_per_chunk * total:
        return [-(-length // chunks)] * chunks
    ends = [length * end // total for end in itertools.accumulate(shares, initial=0)]
    return [last - first for first, last in itertools.pairwise(ends)]


def item_chunks(
    items: ItemInput, slots: int, items_per_chunk: int = ITEMS_PER_CHUNK
) -> Iterator[InlineItems]:
    """Yield the items in order, in pickled chunks; reads from ``items`` only as far as needed.

    Args:
        items: read only once.
        slots: number in the whole cluster.
        items_per_chunk: fewest items of a chunk, unless they are too large or too few.

    Raises:
        InputTypeError: an item does not pickle; the message has its number or key.
        Exception: any exception that the user's iterable raises.
    """
    take = _taking(items)
    few = FEW_CHUNKS * items_per_chunk
    sizes = [items_per_chunk]
    if items.length is not None:
        sizes = chunk_sizes(items.length, slots, items_per_chunk)
    size, ends = sizes[0], [*itertools.accumulate(sizes[:-1])]
    fitting = _UNMEASURED_ITEMS_MAX
    index = data_bytes = 0
    while batch := take(max(items_per_chunk, min(size, fitting))):
        if not index and len(batch) < few and (items.length or 0) <= few:
            batch = _with_more(batch, take, few, items.keyed)
            size = max(size, len(batch))
        for chunk in _pickled(batch, index, items.keyed):
            data_bytes += len(chunk.data)
            yield chunk
        index += len(batch)
        fitting = CHUNK_BYTES_TARGET * index // data_bytes
        size = min(2 * size, fitting) if items.length is None else sizes[bisect_right(ends, index)]


def _with_more(
    first: Sequence[Any], take: Callable[[int], Sequence[Any]], few: int, keyed: bool
) -> Sequence[Any]:
    """Return the first items with the next ones, ``few`` in all, if they are small."""
    if len(pickle_items(first, 0, keyed)) * few > FEW_BYTES_MAX * len(first):
        return first
    more = take(few - len(first))
    return first.followed_by(more) if isinstance(first, FrameRows) else [*first, *more]


def _taking(items: ItemInput) -> Callable[[int], Sequence[Any]]:
    """Return a function that takes the next ``count`` records."""
    if isinstance(items.records, FrameRows):  # it is sent by columns
        rows, starts = items.records, [0]

        def next_rows(count: int) -> FrameRows:
            start = starts.pop()
            starts.append(start + count)
            return rows[start : start + count]  # type: ignore[no-any-return]

        return next_rows
    source = iter(items.records) if items.lasts else lasting(items.records)
    return lambda count: list(islice(source, count))


def _pickled(batch: Sequence[Any], first_index: int, keyed: bool) -> Iterator[InlineItems]:
    data = pickle_items(batch, first_index, keyed)
    if len(data) <= CHUNK_BYTES_MAX or len(batch) == 1:
        yield InlineItems(data, len(batch), first_index, keyed)
        return
    del data  # each half is pickled separately
    half = len(batch) // 2
    yield from _pickled(batch[:half], first_index, keyed)
    yield from _pickled(batch[half:], first_index + half, keyed)


# ------------------------------------------------------------------ cutting


SENT_BYTES_MAX = 64 << 10
"""Data up to this size is sent in a job's specification, more in blocks."""

STAMPS_PER_MESSAGE_MAX = 2_000


class Cut(NamedTuple):
    """The splits of an input, its size, and the nodes that can open its files (none if no
    files)."""

    splits: tuple[Split, ...]
    readers: tuple[Member, ...]
    input_bytes: int


def has_many_splits(source: AnyInput | SampleInput, items_per_chunk: int) -> bool:
    """Whether it is known before the cut that an input has work for several slots."""
    if isinstance(source, FileInput):
        return source.size_bytes > text_files.SPLIT_BYTES_MIN
    if isinstance(source, ItemInput):
        return (source.length or 0) > FEW_CHUNKS * items_per_chunk
    return isinstance(source, RingInput) and len(source.splits) > 1


class Cutter:
    """Cuts inputs for one job.

    Args:
        slots: worker processes in the cluster; the size of splits depends on their number.
        put: stores a block of the job's input.
        check: checks that the job's functions unpickle, before anything big is stored.
        numbered: whether the job needs the numbers of lines.
    """

    def __init__(
        self,
        access: Access,
        slots: int,
        put: Callable[[bytes], BlockRef],
        check: Callable[[], object],
        *,
        numbered: bool = True,
    ) -> None:
        self._access = access
        self._slots = slots
        self._put = put
        self._check = check
        self._numbered = numbered

    def settled(self, source: AnyInput | SampleInput) -> AnyInput | SampleInput:
        """Return an input that can be read again: data from pipes is stored in blocks first.

        Raises as :meth:`cut`.
        """
        if not isinstance(source, FileInput):
            return source
        _look_at_rows(source)
        if not source.pipes:
            return source
        self._access.expect_work()
        self._check()
        return RingInput(self._blocks(source))

    def cut(self, sources: Iterable[AnyInput | SampleInput]) -> Cut:
        """Cut all inputs, one after another.

        Raises InputError, ClusterError, and what ``check`` raises.
        """
        cuts = [self._cut(source) for source in sources]
        return Cut(
            tuple(split for cut in cuts for split in cut.splits),
            next((cut.readers for cut in cuts if cut.readers), ()),
            sum(cut.input_bytes for cut in cuts),
        )

    def store(self, source: ItemInput | FileInput) -> tuple[Split, ...]:
        """Store an entire input in blocks that outlive a job."""
        if isinstance(source, FileInput):
            _look_at_rows(source)
            return self._blocks(source, lasting=True)
        return tuple(
            chunk.in_block(self._put(chunk.data), lasting=True) for chunk in self._chunks(source)
        )

    def _cut(self, source: AnyInput | SampleInput) -> Cut:
        if isinstance(source, FileInput):
            return self._cut_files(source)
        if isinstance(source, RingInput):
            splits = source.splits
        elif isinstance(source, ItemInput):
            splits = tuple(self._items(self._chunks(source)))
        else:
            splits = tuple(self._sampled(source))
        return Cut(splits, (), sum(map(size_bytes_of, splits)))

    def _chunks(self, source: ItemInput) -> Iterator[InlineItems]:
        return item_chunks(source, self._slots, self._access.cluster.items_per_chunk)

    def _items(self, chunks: Iterator[InlineItems]) -> Iterator[Split]:
        """Send few bytes inside the job's specification: then no block is stored, and no node is
        asked before the job is submitted."""
        small: list[InlineItems] = []
        size_bytes = 0
        for chunk in chunks:
            small.append(chunk)
            size_bytes += len(chunk.data)
            if len(small) == 2:
                self._access.expect_work()
            if size_bytes > SENT_BYTES_MAX:
                break
        else:
            yield from small
            return
        self._check()
        for chunk in itertools.chain(small, chunks):
            yield chunk.in_block(self._put(chunk.data))

    def _sampled(self, source: SampleInput) -> Iterator[Split]:
        self._check()
        for piece in source.pieces:
            yield self._text(piece) if isinstance(piece, text_files.TextBlock) else piece

    def _blocks(self, files: FileInput, *, lasting: bool = False) -> tuple[Split, ...]:
        splits: list[Split] = []
        unread: list[UnreadFile] = []
        for block in text_files.file_blocks(files, self._slots):
            if isinstance(block, UnreadFile):
                unread.append(block)
            else:
                splits.append(self._text(block, lasting))
        return (*splits, *_told(unread))

    def _text(self, block: TextBlock, lasting: bool = False) -> BlockText:
        ref = self._put(block.data)
        return BlockText(ref, block.path, block.start, block.first_line, block.format, lasting)

    def _cut_files(self, files: FileInput) -> Cut:
        plan = text_files.file_plan(files, self._slots, numbered=self._numbered)
        members = self._access.patiently(self._access.members)
        if all(self._sees(member, plan.stamps) for member in members):
            return Cut((*plan.splits, *_told(plan.unread)), members, plan.total_bytes)
        self._check()
        splits = self._blocks(files)
        return Cut(splits, (), sum(map(size_bytes_of, splits)))

    def _sees(self, member: Member, stamps: tuple[FileStamp, ...]) -> bool:
        for start in range(0, len(stamps), STAMPS_PER_MESSAGE_MAX):
            message = CheckFiles(stamps[start : start + STAMPS_PER_MESSAGE_MAX])
            try:
                reply = self._access.peers.request(member.address, message, FilesSeen)
            except ClusterError:
                return False
            if not reply.all_seen:
                return False
        return True


def _look_at_rows(files: FileInput) -> None:
    if files.format.rows.kind:  # not for plain lines
        odd_rows.warn_of_odd_rows(files)


def _told(unread: Sequence[UnreadFile]) -> tuple[UnreadFiles, ...]:
    """Return the message that tells a job which files it has to leave out."""
    return (UnreadFiles(tuple(unread)),) if unread else ()
