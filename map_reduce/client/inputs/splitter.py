"""Splits the inputs of a job.

Small data is put into the splits themselves. Files that the nodes can open are named by their
paths. Everything else is stored in blocks.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from map_reduce.client.inputs.inference.notices import (
    KINDS_WITH_PARTS,
    describe_guesses,
    tell_recognised,
)
from map_reduce.client.inputs.items.chunking import SINGLE_TASK_CHUNKS, item_chunks
from map_reduce.client.inputs.kinds import (
    AnyInput,
    FileInput,
    ItemInput,
    RingInput,
    collect_converters,
)
from map_reduce.dht.transport.threads import map_at_once
from map_reduce.errors import ClusterError
from map_reduce.messages import (
    BlockRef,
    BlockText,
    CheckFiles,
    FilesSeen,
    FileStamp,
    FileText,
    InlineItems,
    LineCount,
    PartItems,
    Split,
    UnreadFile,
    UnreadFiles,
    get_split_bytes,
)
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session

if TYPE_CHECKING:
    from map_reduce.client.checks.function_check import FunctionCheck
    from map_reduce.client.inputs.files.text_splits import FilePlan, TextBlock
    from map_reduce.client.inputs.sampling.costs import SampleInput
    from map_reduce.client.inputs.stable.contents import SplitContent


SPEC_INLINE_BYTES_MAX = 64 << 10
"""Data up to this size is sent in a job's specification, more in blocks."""

STAMPS_PER_MESSAGE_MAX = 500
"""A node may have to open each of these files on a network disk before it answers."""


class SplitInput(NamedTuple):
    """An input after splitting. ``readers`` are the nodes that are known to see its files.
    ``ends``: for each of several inputs, the index after its last split. ``contents``: for a job
    with a cache, one for each split; None for a split that cannot be recognised."""

    splits: tuple[Split, ...]
    readers: tuple[Member, ...]
    input_bytes: int
    ends: tuple[int, ...] = ()
    contents: tuple[SplitContent | None, ...] = ()


def has_many_splits(source: AnyInput | SampleInput, items_per_chunk: int) -> bool:
    """Whether it is known before splitting that an input has work for several slots."""
    if isinstance(source, FileInput):
        from map_reduce.client.inputs.files import text_splits

        return source.size_bytes > text_splits.SPLIT_BYTES_MIN
    if isinstance(source, ItemInput):
        return (source.length or 0) > SINGLE_TASK_CHUNKS * items_per_chunk
    return isinstance(source, RingInput) and len(source.splits) > 1


class FileReaders(NamedTuple):
    """The nodes that read some files themselves; none if these are sent, maybe for a special
    ``reason``. ``are_all``: each node that has answered has them on the script's device."""

    nodes: tuple[Member, ...] = ()
    are_all: bool = False
    reason: str = ""


class InputSplitter:
    """Splits the inputs of one job.

    Args:
        slots: worker processes in the cluster; the size of splits depends on their number.
        put: takes a block of the job's input, which is stored before the job is submitted.
        check: begins to check that the job's functions unpickle, before anything big is stored.
        numbered: whether the job needs the numbers of lines.
        stable: for a job with a cache: cut by the input alone, whatever ``slots`` and ``numbered``
            are, and describe the content of each split.
        counter: has nodes count the lines of large files. Without it, this process counts them.
        is_awaited, hides_splits: as ``is_awaited`` and ``begins_small`` of ``PipelineStages``.
    """

    def __init__(
        self,
        session: Session,
        slots: int,
        put: Callable[[bytes], BlockRef],
        check: Callable[[], object],
        *,
        numbered: bool = True,
        stable: bool = False,
        counter: FunctionCheck | None = None,
        is_awaited: bool = False,
        hides_splits: bool = False,
    ) -> None:
        self._session = session
        self._slots = slots
        self._put = put
        self._check = check
        self._numbered = numbered
        self._stable = stable
        self._counter = counter
        self._is_awaited = is_awaited
        self._hides_splits = hides_splits
        self._file_bytes = 0  # of all inputs
        self._readers: tuple[Member, ...] = ()  # they see all files so far that are not sent

    def prepare(
        self, source: AnyInput | SampleInput, *, keep_sample: bool
    ) -> AnyInput | SampleInput:
        """Return an input that can still be sampled after it was split.

        Data from pipes is stored in blocks first. With ``keep_sample``, some items are set aside
        while they are read. Raises as :meth:`split`.
        """
        if keep_sample and isinstance(source, ItemInput):
            from map_reduce.client.inputs.sampling import reservoir

            return reservoir.with_reservoir(source)
        if not isinstance(source, FileInput):
            return source
        _check_table_rows(source)
        if source.format.rows.kind in KINDS_WITH_PARTS:
            from map_reduce.client.inputs.inference import selection_notices

            selection_notices.tell_chosen_part(self._session, source)
        if not source.pipes:
            return source
        self._session.expect_work()
        self._check()
        return self._store_files(source)

    def split(self, sources: Sequence[AnyInput | SampleInput]) -> SplitInput:
        """Split all inputs, one after another.

        Raises InputError, ClusterError, and what ``check`` raises.
        """
        self._file_bytes = sum(one.size_bytes for one in sources if isinstance(one, FileInput))
        inputs = [self._with_converters(self._split_source(source), source) for source in sources]
        return SplitInput(
            tuple(split for part in inputs for split in part.splits),
            self._readers,
            sum(part.input_bytes for part in inputs),
            tuple(itertools.accumulate(len(part.splits) for part in inputs)),
            tuple(content for part in inputs for content in part.contents),
        )

    def count_lines(
        self, readers: Sequence[Member], parts: Sequence[FileText]
    ) -> dict[FileText, LineCount]:
        """Have these nodes count the lines of large files; see ``remote_line_counts.py``."""
        if self._counter is None or not (readers and parts):
            return {}
        from map_reduce.client.inputs.files import remote_line_counts

        return remote_line_counts.count_on_nodes(self._counter, readers, parts)

    def store(self, source: ItemInput | FileInput) -> RingInput:
        """Store an entire input in blocks that outlive a job. If the splits are stable, their
        contents come with them."""
        if isinstance(source, FileInput):
            _check_table_rows(source)
            return self._store_files(source, lasting=True)
        contents: list[SplitContent | None] = []
        chunks = self._chunks(source, contents)
        splits = tuple(chunk.in_block(self._put(chunk.data), lasting=True) for chunk in chunks)
        return RingInput(splits, tuple(contents))

    def _with_converters(self, split: SplitInput, source: AnyInput | SampleInput) -> SplitInput:
        """Let the contents of the splits depend on the user's functions for their cells."""
        if not (self._stable and (converters := collect_converters([source]))):
            return split
        from map_reduce.client.inputs.stable.contents import with_converters

        return split._replace(contents=tuple(with_converters(split.contents, converters.values())))

    def _split_source(self, source: AnyInput | SampleInput) -> SplitInput:
        if isinstance(source, FileInput):
            return self._split_files(source)
        contents: list[SplitContent | None] = []
        if isinstance(source, RingInput):
            splits = source.splits
            if self._stable:
                from map_reduce.client.inputs.stable import stored_contents

                contents += source.contents or stored_contents.describe_stored(source)
        elif isinstance(source, ItemInput):
            splits = tuple(self._inline_or_store(self._chunks(source, contents)))
        else:
            splits = tuple(self._split_sample(source))
        size_bytes = sum(map(get_split_bytes, splits))
        return SplitInput(splits, (), size_bytes, contents=self._one_for_each(splits, contents))

    def _one_for_each(
        self, splits: Sequence[Split], contents: Sequence[SplitContent | None]
    ) -> tuple[SplitContent | None, ...]:
        """Complete the contents of the first splits. Samples and unread files have none."""
        return (*contents, *[None] * (len(splits) - len(contents))) if self._stable else ()

    def _chunks(
        self, source: ItemInput, contents: list[SplitContent | None]
    ) -> Iterator[InlineItems]:
        """Yield the chunks; if they are stable, add the content of each to ``contents``."""
        items_per_chunk = self._session.cluster.items_per_chunk
        if not self._stable:
            yield from source.chunks or item_chunks(source, self._slots, items_per_chunk)
            return
        from map_reduce.client.inputs.stable import item_splits

        for chunk in source.chunks or item_splits.stable_chunks(source, items_per_chunk):
            contents.append(item_splits.describe_chunk(chunk, is_of_map=bool(source.chunks)))
            yield chunk

    def _inline_or_store(self, chunks: Iterator[InlineItems]) -> Iterator[Split]:
        """Send few bytes inside the job's specification: then no block is stored, and no node is
        asked before the job is submitted."""
        small: list[InlineItems] = []
        size_bytes = 0
        for chunk in chunks:
            small.append(chunk)
            size_bytes += len(chunk.data)
            if len(small) == 2:
                self._session.expect_work()
            if size_bytes > SPEC_INLINE_BYTES_MAX:
                break
        else:
            yield from small
            return
        self._check()
        for chunk in itertools.chain(small, chunks):
            yield chunk.in_block(self._put(chunk.data))

    def _split_sample(self, source: SampleInput) -> Iterator[Split]:
        from map_reduce.client.inputs.files import text_splits

        self._check()
        for piece in source.pieces:
            if isinstance(piece, text_splits.TextBlock):
                yield self._store_text(piece)
            elif isinstance(piece, InlineItems) and len(piece.data) > SPEC_INLINE_BYTES_MAX:
                yield piece.in_block(self._put(piece.data))
            elif isinstance(piece, PartItems) and len(piece.inline) > SPEC_INLINE_BYTES_MAX:
                yield PartItems(
                    b"", self._put(piece.inline), piece.count, piece.first_index, piece.has_origins
                )
            else:
                yield piece

    def _store_files(self, files: FileInput, *, lasting: bool = False) -> RingInput:
        from map_reduce.client.inputs.files import text_splits
        from map_reduce.client.inputs.stable import file_splits

        splits: list[Split] = []
        contents: list[SplitContent | None] = []
        unread: list[UnreadFile] = []
        block_bytes = file_splits.BLOCK_BYTES if self._stable else 0
        for block in text_splits.read_file_blocks(files, self._slots, block_bytes):
            if isinstance(block, UnreadFile):
                unread.append(block)
            else:
                if lasting or files.pipes:  # other files were looked at when the job began
                    tell_recognised(self._session, block.path, describe_guesses(block.format))
                splits.append(self._store_text(block, lasting))
                if self._stable:
                    contents.append(file_splits.describe_block(block))
        splits += _unread_splits(unread)
        described = self._one_for_each(splits, contents)
        return RingInput(tuple(splits), described, converters=files.converters)

    def _store_text(self, block: TextBlock, lasting: bool = False) -> BlockText:
        ref = self._put(block.data)
        return BlockText(ref, block.path, block.start, block.first_line, block.format, lasting)

    def _split_files(self, files: FileInput) -> SplitInput:
        plan: FilePlan | None = None
        if self._stable:
            from map_reduce.client.inputs.stable import file_splits

            plan, contents = file_splits.plan_stable_splits(files)
            readers = self._find_readers(plan.stamps, plan.splits)
        else:
            from map_reduce.client.inputs.files import text_splits

            cuts = text_splits.FileCuts(files, self._slots, self._file_bytes)
            contents = ()
            readers = self._find_readers(cuts.stamps, cuts.parts())
            if readers.nodes and (readers.are_all or self._hides_splits):
                count = partial(self.count_lines, readers.nodes)
                plan = cuts.plan(numbered=self._numbered, count=count)
            elif readers.nodes:  # sums of floats, batches and saved files are as if it was sent
                plan = cuts.plan_as_blocks()
        if plan is None or not readers.nodes:
            from map_reduce.client.inputs.files import upload_policy

            if self._counter is not None:
                upload_policy.tell_of_sending(self._session, files, readers.reason)
            self._check()
            return self._split_source(self._store_files(files))
        self._readers = readers.nodes
        splits = (*plan.splits, *_unread_splits(plan.unread))
        contents = self._one_for_each(splits, contents)
        return SplitInput(splits, readers.nodes, plan.total_bytes, contents=contents)

    def _find_readers(self, stamps: tuple[FileStamp, ...], splits: Iterable[Split]) -> FileReaders:
        """Find the nodes that see these files and the earlier ones."""
        session = self._session
        check = self._counter
        members = session.with_retries(session.listed_members)
        asked = zip(members, map_at_once(partial(self._ask_for, stamps), members), strict=True)
        answers = {member: seen for member, seen in asked if seen is not None}
        seeing = {at for at, seen in answers.items() if seen.all_seen or seen.on_other_device}
        readers = tuple(member for member in self._readers or members if member in seeing)
        are_all = all(seen.all_seen for seen in answers.values())
        # Files that are sent have other keys in the cache. So with a cache, a silent node must not
        # decide, and no further rule may be added: either would lose all entries.
        if are_all and (self._stable or len(answers) == len(members)):
            return FileReaders(readers, are_all)
        if check is None or session.uses_engine:
            return FileReaders(reason="the engine's workers do not see it on the same device")
        from map_reduce.client.inputs.files import upload_policy

        able = [*filter(check.can_run_job, answers)]
        reason = upload_policy.find_reason_to_send(session, splits, able, readers)
        if reason or self._stable or not (are_all or self._is_awaited):
            return FileReaders(reason=reason)
        return FileReaders(readers, are_all)

    def _ask_for(self, stamps: tuple[FileStamp, ...], member: Member) -> FilesSeen | None:
        """Return the node's answer for all of these files; None if it is silent."""
        worst = FilesSeen(True)
        for start in range(0, len(stamps), STAMPS_PER_MESSAGE_MAX):
            message = CheckFiles(stamps[start : start + STAMPS_PER_MESSAGE_MAX])
            try:
                seen = self._session.peers.request(member.address, message, FilesSeen)
            except ClusterError:
                return None
            if seen.on_other_device:
                worst = seen
            elif not seen.all_seen:
                return seen
        return worst


def _check_table_rows(files: FileInput) -> None:
    if files.format.rows.kind:  # not for plain lines
        from map_reduce.client.inputs.inference import table_warnings

        table_warnings.warn_of_non_data_rows(files)


def _unread_splits(unread: Sequence[UnreadFile]) -> tuple[UnreadFiles, ...]:
    """Return the message that tells a job which files it has to skip."""
    return (UnreadFiles(tuple(unread)),) if unread else ()
