"""Divides the inputs of a job into splits.

Small data is embedded in the splits themselves. Files that the nodes can open are referenced by
path. Everything else is uploaded as blocks.
"""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Iterator, Sequence
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from map_reduce.client.inputs.inference.notices import (
    KINDS_WITH_PARTS,
    describe_detected_settings,
    report_findings,
)
from map_reduce.client.inputs.items.chunking import SINGLE_TASK_CHUNKS, item_chunks
from map_reduce.client.inputs.kinds import (
    AnyInput,
    FileInput,
    ItemInput,
    RingInput,
    SourceInput,
    collect_converters,
)
from map_reduce.client.inputs.shared_parts import store_inline_pieces
from map_reduce.dht.transport.threads import map_concurrently
from map_reduce.errors import ClusterError
from map_reduce.messages import (
    BlockRef,
    BlockText,
    CheckFiles,
    FileStamp,
    FileText,
    FileVisibility,
    InlineItems,
    LineCount,
    PartItems,
    Split,
    UnreadFile,
    UnreadFiles,
    get_split_bytes,
)
from map_reduce.messages.identifiers import Member
from map_reduce.messages.splits import SourcePart
from map_reduce.session.cluster import Session

if TYPE_CHECKING:
    from map_reduce.client.checks.function_check import FunctionCheck
    from map_reduce.client.inputs.files.text_splits import FilePlan, TextBlock
    from map_reduce.client.inputs.sampling.costs import SampleInput
    from map_reduce.client.inputs.stable.contents import SplitContent


SPEC_INLINE_BYTES_MAX = 64 << 10
"""Maximum size of the data that is inlined in a job's specification. Larger data goes in blocks."""

PART_INLINE_BYTES_MAX = 4 << 10
"""Maximum size of a pickled part of a ``Source`` that is inlined. A job can have many parts."""

STAMPS_PER_MESSAGE_MAX = 500
"""Maximum number of files per ``CheckFiles`` request.

A node may have to open each file on a network disk before it responds.
"""


class SplitInput(NamedTuple):
    """The result of dividing one or more inputs into splits.

    Attributes:
        readers: the nodes that are known to have access to the input files.
        ends: for each input, the index after its last split.
        contents: for a job with a cache, the content description of each split, or None for a split
            whose content cannot be identified.
    """

    splits: tuple[Split, ...]
    readers: tuple[Member, ...]
    input_bytes: int
    ends: tuple[int, ...] = ()
    contents: tuple[SplitContent | None, ...] = ()


def has_many_splits(source: AnyInput | SampleInput, items_per_chunk: int) -> bool:
    """Return whether an input is known, before splitting, to have work for several slots."""
    if isinstance(source, FileInput):
        from map_reduce.client.inputs.files import text_splits

        return source.size_bytes > text_splits.SPLIT_BYTES_MIN
    if isinstance(source, ItemInput):
        return (source.length or 0) > SINGLE_TASK_CHUNKS * items_per_chunk
    return isinstance(source, RingInput) and len(source.splits) > 1


class FileReaders(NamedTuple):
    """The nodes that read a set of input files directly, without an upload.

    Attributes:
        nodes: the reading nodes. Empty if the files have to be uploaded.
        are_all: whether every node that responded sees the files on the same device as the script.
        reason: why the files have to be uploaded, if there is a specific reason.
    """

    nodes: tuple[Member, ...] = ()
    are_all: bool = False
    reason: str = ""


class InputSplitter:
    """Divides the inputs of one job into splits, and uploads them where necessary.

    Args:
        slots: the number of workers in the cluster, which determines the split size.
        put: accepts an input block, which must be stored before the job is submitted.
        check: starts checking that the job's functions can be unpickled. It is called before any
            large upload.
        numbered: whether the job needs line numbers.
        stable: whether the job uses the cache. If so, split boundaries depend only on the input,
            not on ``slots`` or ``numbered``, and the content of each split is described.
        counter: used to count the lines of large files on the nodes. If None, this process counts
            them.
        is_awaited, hides_splits, task_bytes_max: as in ``PipelineStages``.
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
        task_bytes_max: int = 0,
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
        self._task_bytes_max = task_bytes_max
        # Total size of the files in all inputs.
        self._file_bytes = 0
        # The nodes that have access to all files so far, not counting uploaded files.
        self._readers: tuple[Member, ...] = ()

    def prepare(
        self, source: AnyInput | SampleInput, *, keep_sample: bool
    ) -> AnyInput | SampleInput:
        """Return the input in a form that can still be sampled after it has been split.

        Data from pipes is stored in blocks first. With ``keep_sample``, a sample of the items is
        retained while they are read. Raises the same errors as :meth:`split`.
        """
        if keep_sample and isinstance(source, ItemInput):
            from map_reduce.client.inputs.sampling import reservoir

            return reservoir.with_reservoir(source)
        if not isinstance(source, FileInput):
            return source
        if source.format.rows.kind in KINDS_WITH_PARTS:
            from map_reduce.client.inputs.inference import selection_notices

            selection_notices.report_selected_sheet_or_array(self._session, source)
        if not source.pipes:
            return source
        self._session.expect_work()
        self._check()
        return self._store_files(source)

    def split(self, sources: Sequence[AnyInput | SampleInput]) -> SplitInput:
        """Split all inputs, and concatenate their splits in order.

        Raises InputError, ClusterError, or any error from ``check``.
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
        """Count the lines of large files on the given nodes; see ``remote_line_counts.py``."""
        if self._counter is None or not (readers and parts):
            return {}
        from map_reduce.client.inputs.files import remote_line_counts

        return remote_line_counts.count_on_nodes(self._counter, readers, parts)

    def store(self, source: ItemInput | FileInput) -> RingInput:
        """Store an entire input in blocks that outlive a single job.

        If the splits are stable, the result includes their content descriptions.
        """
        if isinstance(source, FileInput):
            return self._store_files(source, lasting=True)
        contents: list[SplitContent | None] = []
        chunks = self._chunks(source, contents)
        splits = tuple(chunk.in_block(self._put(chunk.data), lasting=True) for chunk in chunks)
        return RingInput(splits, tuple(contents))

    def _with_converters(self, split: SplitInput, source: AnyInput | SampleInput) -> SplitInput:
        """Include the functions of the input in the splits' content descriptions."""
        if not (self._stable and (converters := collect_converters([source]))):
            return split
        from map_reduce.client.inputs.stable.contents import with_converters

        return split._replace(contents=tuple(with_converters(split.contents, converters.values())))

    def _split_source(self, source: AnyInput | SampleInput) -> SplitInput:
        if isinstance(source, FileInput):
            return self._split_files(source)
        contents: list[SplitContent | None] = []
        if isinstance(source, SourceInput):
            splits = tuple(map(self._store_large_part, source.splits))
            if self._stable:
                from map_reduce.client.inputs.stable import part_contents

                contents += part_contents.describe_parts(source)
        elif isinstance(source, RingInput):
            splits = tuple(store_inline_pieces(split, self._put) for split in source.splits)
            if self._stable:
                from map_reduce.client.inputs.stable import stored_contents

                contents += source.contents or stored_contents.describe_stored_splits(source)
        elif isinstance(source, ItemInput):
            splits = tuple(self._inline_or_store(self._chunks(source, contents)))
        else:
            splits = tuple(self._split_sample(source))
        size_bytes = sum(map(get_split_bytes, splits))
        return SplitInput(splits, (), size_bytes, contents=self._pad_contents(splits, contents))

    def _pad_contents(
        self, splits: Sequence[Split], contents: Sequence[SplitContent | None]
    ) -> tuple[SplitContent | None, ...]:
        """Pad ``contents`` with None to the number of splits. Return () for a job without a cache.

        Samples and skipped files have no content description.
        """
        return (*contents, *[None] * (len(splits) - len(contents))) if self._stable else ()

    def _chunks(
        self, source: ItemInput, contents: list[SplitContent | None]
    ) -> Iterator[InlineItems]:
        """Yield the input's items as pickled chunks.

        If the splits must be reproducible, also append each chunk's description to ``contents``.
        """
        items_per_chunk = self._session.cluster.items_per_chunk
        if not self._stable:
            yield from source.chunks or item_chunks(source, self._slots, items_per_chunk)
            return
        from map_reduce.client.inputs.stable import item_splits

        for chunk in source.chunks or item_splits.stable_chunks(source, items_per_chunk):
            contents.append(item_splits.describe_chunk(chunk))
            yield chunk

    def _inline_or_store(self, chunks: Iterator[InlineItems]) -> Iterator[Split]:
        """Yield the chunks inline if their total size is small, and as blocks otherwise.

        Inline data is sent in the job's specification, so no node has to be contacted before the
        job is submitted.
        """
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
                yield store_inline_pieces(self._store_large_part(piece), self._put)

    def _store_large_part(self, split: Split) -> Split:
        """Move a large part of a ``Source`` to a block. Return any other split unchanged."""
        if not isinstance(split, SourcePart) or len(split.data) <= PART_INLINE_BYTES_MAX:
            return split
        return replace(split, data=b"", ref=self._put(split.data))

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
                # For any other input, the detected format was reported when the job started.
                if lasting or files.pipes:
                    report_findings(
                        self._session, block.path, describe_detected_settings(block.format)
                    )
                splits.append(self._store_text(block, lasting))
                if self._stable:
                    contents.append(file_splits.describe_block(block))
        splits += _unread_splits(unread)
        described = self._pad_contents(splits, contents)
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

            is_local = self._session.is_embedded and not self._session.uses_engine
            cuts = text_splits.FileSplitPlanner(
                files,
                self._slots,
                self._file_bytes,
                self._task_bytes_max,
                has_local_readers=is_local,
            )
            contents = ()
            readers = self._find_readers(cuts.stamps, cuts.parts())
            if readers.nodes and (readers.are_all or self._hides_splits):
                count = partial(self.count_lines, readers.nodes)
                plan = cuts.plan(numbered=self._numbered, count=count)
            elif readers.nodes:
                # Use the same boundaries as an upload would, so that float sums, batches and saved
                # files do not depend on whether the nodes can read the input.
                plan = cuts.plan_as_blocks()
        if plan is None or not readers.nodes:
            from map_reduce.client.inputs.files import upload_policy

            if self._counter is not None:
                upload_policy.report_upload(self._session, files, readers.reason)
            self._check()
            return self._split_source(self._store_files(files))
        self._readers = readers.nodes
        splits = (*plan.splits, *_unread_splits(plan.unread))
        contents = self._pad_contents(splits, contents)
        return SplitInput(splits, readers.nodes, plan.total_bytes, contents=contents)

    def _find_readers(self, stamps: tuple[FileStamp, ...], splits: Iterable[Split]) -> FileReaders:
        """Return the nodes that have access to these files and to the files of earlier inputs."""
        session = self._session
        check = self._counter
        members = session.with_retries(session.listed_members)
        responses = map_concurrently(partial(self._query_files, stamps), members)
        queried = zip(members, responses, strict=True)
        answers = {member: seen for member, seen in queried if seen is not None}
        seeing = {node for node, seen in answers.items() if seen.all_seen or seen.on_other_device}
        readers = tuple(member for member in self._readers or members if member in seeing)
        are_all = all(seen.all_seen for seen in answers.values())
        # Uploaded files have different cache keys. So with a cache, an unresponsive node must not
        # affect this decision, and no new rule may be added here: either would invalidate all cache
        # entries.
        if are_all and (self._stable or len(answers) == len(members)):
            return FileReaders(readers, are_all)
        if check is None or session.uses_engine:
            return FileReaders(
                reason="the engine's workers do not see it on the same device. If they have it on "
                "a network disk, they read uncompressed text from there instead"
            )
        from map_reduce.client.inputs.files import upload_policy

        eligible = [*filter(check.can_run_job, answers)]
        reason = upload_policy.find_upload_reason(session, splits, eligible, readers)
        if reason or self._stable or not (are_all or self._is_awaited):
            return FileReaders(reason=reason)
        return FileReaders(readers, are_all)

    def _query_files(self, stamps: tuple[FileStamp, ...], member: Member) -> FileVisibility | None:
        """Ask a node whether it sees all of these files. Return None if it does not respond."""
        worst = FileVisibility(all_seen=True)
        for start in range(0, len(stamps), STAMPS_PER_MESSAGE_MAX):
            message = CheckFiles(stamps[start : start + STAMPS_PER_MESSAGE_MAX])
            try:
                seen = self._session.peers.request(member.address, message, FileVisibility)
            except ClusterError:
                return None
            if seen.on_other_device:
                worst = seen
            elif not seen.all_seen:
                return seen
        return worst


def _unread_splits(unread: Sequence[UnreadFile]) -> tuple[UnreadFiles, ...]:
    """Return the split that reports the skipped files to the job, or () if there are none."""
    return (UnreadFiles(tuple(unread)),) if unread else ()
