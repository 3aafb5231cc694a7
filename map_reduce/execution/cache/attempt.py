"""Runs a map attempt that reuses cached output, and caches the output that it computes.

The attempt's output is divided into *partial outputs*. Each is either read from a cache entry, or
mapped like a small task and then stored as an entry. A partial output ends after
``PARTIAL_OUTPUT_S`` seconds of mapping, so a crash loses little work::

    records   │ entry │ mapped, 4 s │ mapped │     entry     │ mapped, to the end │

The scheduler ignores entries when it divides tasks. So an entry belongs to the attempt that has its
first record, even if it extends beyond that attempt's last record, and the next attempt starts
after the entry. All attempts agree on this, because the job's specification lists the entries.

An attempt at a group of splits copies one entry per split. If an entry is unusable, the attempt
maps that split instead.
"""

from __future__ import annotations

import math
import os
from collections import Counter
from collections.abc import Iterator
from contextlib import closing, contextmanager
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple, Protocol

import msgspec
from msgspec.structs import replace

from map_reduce.execution.cache.output_file import (
    OutputSummary,
    append_summary,
    read_summary,
    restore_entry_secrets,
)
from map_reduce.execution.cache.outputs import (
    OutputMerger,
    PairMerger,
    PartialOutput,
    PartialOutputWriter,
    SegmentMerger,
)
from map_reduce.execution.files.task_files import TaskFiles
from map_reduce.execution.outputs.sharing import can_merge_cached
from map_reduce.execution.skipping.record_file import BadRecordFile
from map_reduce.execution.tracking.progress import ProgressTracker, return_none
from map_reduce.execution.tracking.work_stealing import RecordWindow
from map_reduce.execution.user_code.counting import CountingMap
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.fingerprints.file_states import find_changed, is_same_file, read_state
from map_reduce.messages.cache import CachedRange, CachedSplit
from map_reduce.messages.call_cache import FileState
from map_reduce.messages.entry_names import SUMMED, OutputName
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.local_files import LocalEntry, LocalInput
from map_reduce.messages.splits import SplitGroup, get_split_block, get_split_bytes
from map_reduce.messages.tally import BAD_RECORDS_KEPT_MAX, Tally, add_levels, rank_errors
from map_reduce.messages.work import Counts, MapOutput, MapWork
from map_reduce.pickling import PROCESS
from map_reduce.pickling.aliases import adopt_tokens
from map_reduce.readers.storage.checksums import is_unchanged
from map_reduce.system.files import delete_file
from map_reduce.util.job_local import is_in_script
from map_reduce.util.user_warnings import join_warnings, logged_warnings

if TYPE_CHECKING:
    from map_reduce.execution.cache.by_item.attempt import AttemptItemCache

PARTIAL_OUTPUT_S = 4.0
"""Number of seconds that an attempt maps records before it caches a partial output."""

PARTIAL_OUTPUT_S_SHORT = 0.1
"""Shorter interval between cached partial outputs, used if the work sets ``stores_soon``."""


class MappedPartialOutput(NamedTuple):
    """The result of mapping the records of one partial output.

    Attributes:
        settled: the tally without the last record, if that record was skipped for a possibly
            transient reason, such as a lost connection. A later run retries the record.
        is_storable: False if a file or an earlier record was skipped for such a reason.
    """

    output: MapOutput
    settled: Tally | None = None
    is_storable: bool = True


class PartialOutputMapper(Protocol):
    """Maps a range of records in the same way as an attempt without a cache."""

    def __call__(
        self, work: MapWork, block: Path | None, functions: LoadedFunctions, output: Path
    ) -> MappedPartialOutput:
        """Map the records in the tracker's window. Raises the same errors as any attempt.

        ``block`` is the file that contains the split, if the split is a block.
        """


class CachedAttempt:
    """A map attempt that uses the cache. ``run_attempt`` describes the arguments."""

    def __init__(
        self,
        work: MapWork,
        local: LocalInput,
        output: Path,
        small: bytearray | None,
        tracker: ProgressTracker,
        functions: LoadedFunctions,
        map_piece: PartialOutputMapper,
        bad_file: BadRecordFile,
        files: TaskFiles,
        item_cache: AttemptItemCache | None = None,
    ) -> None:
        assert work.cache is not None
        self._work = work
        self._cache = work.cache
        self._entries = local.entries
        self._block = local.split
        # In a group of splits, the byte range of the current split within the block.
        self._member: range | None = None
        # The file name prefix for the current split's entries. See CacheWork.locate.
        self._prefix = ""
        self._output = output
        self._tracker = tracker
        self._functions = functions
        self._map_piece = map_piece
        self._bad_file = bad_file
        self._files = files
        self._item_cache = item_cache
        # The end of the attempt's records, which decreases if records are released.
        self._last = work.last
        # The script has its own hash seed, so it partitions keys differently from any other
        # process.
        self._usual_partitions = 0 if is_in_script() else work.partitions
        self._counts = Counts()
        self._tallies: list[Tally] = []
        self._merger: OutputMerger
        if functions.open_writer is None:
            self._merger = SegmentMerger(output, small, work.partitions)
        else:
            writer = functions.open_writer(output, local.digests)
            self._merger = PairMerger(output, writer, work.partitions)
            self._functions = functions._replace(open_writer=_open_partial_output_writer)
            if functions.can_merge is not None:
                can_merge = partial(can_merge_cached, partial(functions.can_merge, work, writer))
                self._functions = self._functions._replace(can_merge=can_merge)

    def run(self) -> tuple[MapOutput, Path | None]:
        """Return the attempt's outcome, and its file if it has one."""
        with closing(self._merger):
            if isinstance(self._work.split, SplitGroup):
                self._add_group(self._work.split)
            else:
                self._add_partial_outputs()
            with self._uncached_warnings():
                joined = self._merger.finish()
        counts = replace(self._counts, records_out=joined.values, bytes_out=joined.size_bytes)
        tally = _add_tallies(self._tallies)
        rest = self._tracker.window.rest
        kept = joined.kept
        if kept is not None:
            kept = replace(kept, part=replace(kept.part, joining=self._functions.joining))
        return MapOutput("", joined.sizes, counts, tally, rest, kept), joined.path

    @contextmanager
    def _uncached_warnings(self) -> Iterator[None]:
        """Report the block's warnings with this attempt, but keep them out of cache entries.

        Warnings about the output format do not apply to other runs that reuse the entries.
        """
        with logged_warnings(raises=False) as log:
            yield
        self._tallies.append(Tally(warnings=log.as_tuple()))

    def _add_group(self, group: SplitGroup) -> None:
        whole = self._cache.split
        offset = 0
        members = zip(group.splits, whole.members, whole.ranges, self._entries, strict=True)
        for number, (split, member, cached, entry) in enumerate(members):
            self._prefix = f"{number}-"
            self._work = replace(self._work, split=split)
            own = CachedSplit(member.key, member.place, stamps=member.stamps)
            self._cache = replace(self._cache, split=own)
            ref = get_split_block(split)
            self._member = range(offset, offset + (0 if ref is None else ref.content_bytes))
            offset = self._member.stop
            self._restore(cached, entry)

    def _block_of_split(self) -> Path | None:
        """Return a file with only the current split, or None if the split is not a block."""
        if self._block is None or self._member is None:
            return self._block
        path = self._output.with_name("member")
        path.write_bytes(self._block.read_bytes()[self._member.start : self._member.stop])
        return path

    def _add_partial_outputs(self) -> None:
        position = self._work.first
        for cached, entry in zip(self._cache.split.ranges, self._entries, strict=True):
            if cached.first >= self._work.first:
                self._map_gap(position, cached.first)
                if self._last is not None and self._last <= cached.first:
                    return
                self._restore(cached, entry)
            if cached.last is None:
                return
            position = cached.last
        self._map_gap(position, None)

    def _restore(self, cached: CachedRange, entry: LocalEntry | None) -> None:
        """Add a cache entry to the output. If the entry is unusable, map its records again."""
        name = OutputName.parse(cached.entry.name)
        assert name is not None
        entry = None if entry is None else restore_entry_secrets(entry)
        summary = None if entry is None else read_summary(entry)
        if entry is None or summary is None or not self._adopt(cached, name, summary):
            self._count(entries_unusable=int(summary is None))
            block = self._block_of_split()
            # A single new entry replaces one whose files have changed.
            is_whole = name.has_uses
            position: int | None = cached.first
            while position is not None and position != cached.last:
                # Never release these records to other attempts, which assume that the cache entry
                # covers them.
                position = self._map(block, position, cached.last, math.inf, is_whole=is_whole)
            return
        tokens = self._cache.tokens
        adopt_tokens(summary.tokens, tokens)
        is_current = 0 < summary.partitions == self._usual_partitions and summary.tokens == tokens
        as_ones = isinstance(self._functions.map, CountingMap) and not name.combiner
        self._bad_file.restore(
            entry,
            summary.size_bytes,
            summary.tally.records_skipped,
            has_other_tokens=summary.tokens != tokens,
        )
        with self._uncached_warnings():
            self._merger.add(PartialOutput(entry, summary.size_bytes, is_current, as_ones))
        self._tallies.append(summary.tally)
        records = summary.records
        self._count(records_in=records, records_reused=records, bytes_in=summary.bytes_in)

    def _adopt(self, cached: CachedRange, name: OutputName, summary: OutputSummary) -> bool:
        """Return whether an entry has this attempt's output. If so, the stage gets its files."""
        if self._work.again and name.combiner == SUMMED:
            return False
        is_checked = not summary.files or cached.checked == digest_of(summary.files)
        if is_checked and not self._files.is_stage_stored:
            return True
        if (states := summary.list_states()) is None or (not is_checked and find_changed(states)):
            return False
        if cached.checked:
            self._files.add_to_stage(states)
        else:
            # On a cluster, the script reuses a stage only if its files have current timestamps.
            self._files.add_to_stage(map(_refresh, states))
        return True

    def _map_gap(self, first: int, last: int | None) -> None:
        """Map this attempt's uncached records from ``first`` up to, but not including, ``last``."""
        position: int | None = first
        while position is not None:
            end = min((end for end in (last, self._last) if end is not None), default=None)
            if end is not None and position >= end:
                return
            position = self._map(self._block, position, end, self._work.patience_s)

    def _map(
        self,
        block: Path | None,
        first: int,
        last: int | None,
        patience_s: float,
        *,
        is_whole: bool = False,
    ) -> int | None:
        """Map and cache one partial output. Return the next record, or None at the split's end."""
        tracker = self._tracker
        path = self._output.with_name("piece")
        window = RecordWindow(first, last, patience_s, get_split_bytes(self._work.split))
        piece_s = PARTIAL_OUTPUT_S_SHORT if self._work.stores_soon else PARTIAL_OUTPUT_S
        piece_s = math.inf if is_whole else piece_s
        window.limit_to_partial_output(piece_s, tracker.window.rest, self._counts.bytes_in)
        tracker.window = window
        self._bad_file.start_partial_output()
        work = replace(self._work, first=first, last=last)
        piece = self._map_piece(work, block, self._functions, path)
        # Stop reporting restarts, because that would hide the lines that later partial outputs
        # print.
        tracker.on_restart = return_none
        if window.rest is not None:
            self._last = window.rest.first
        counts = piece.output.counts
        kept = piece.output.kept
        if kept is not None and kept.part.ref is None:
            path.write_bytes(kept.part.inline)
        with self._uncached_warnings():
            has_sums = self._merger.add(PartialOutput(LocalEntry(path), counts.bytes_out))
        self._tallies.append(piece.output.tally)
        self._count(
            records_in=counts.records_in,
            bytes_in=counts.bytes_in,
            spilled_bytes=counts.spilled_bytes,
        )
        has_reached_end = window.last is None or first + counts.records_in < window.last
        end = None if has_reached_end else window.last
        self._store(piece, path, first, end, has_sums)
        return end

    def _store(
        self, piece: MappedPartialOutput, path: Path, first: int, last: int | None, has_sums: bool
    ) -> None:
        """Pass a partial output to the node as a cache entry, or delete it if uncacheable."""
        counts = piece.output.counts
        tally = piece.output.tally
        split = self._cache.split
        records = counts.records_in
        states = self._files.take_states(has_calls=True)
        result_ids = [] if self._item_cache is None else self._item_cache.end_partial_output()
        if piece.settled is not None:
            records -= 1
            tally = replace(piece.settled, counters=tally.counters, warnings=tally.warnings)
            last = first + records
        is_storable = piece.is_storable and PROCESS.can_cache_results()
        is_storable &= self._item_cache is None or self._item_cache.is_storable
        if last == first or not is_storable or not all(map(is_unchanged, split.stamps)):
            delete_file(path)
            return
        combiner = SUMMED if has_sums else ""
        if self._functions.combine is not None:
            combiner = self._cache.combiner
        has_skipped = tally.records_skipped > 0
        place = split.place if has_skipped or self._tracker.was_origin_queried else None
        partitions = self._work.partitions
        has_uses = bool(states or result_ids)
        name = OutputName(first, last, partitions, combiner, has_skipped, place, has_uses)
        bad_bytes = self._bad_file.append_partial_output_to(path, tally.records_skipped)
        summary = OutputSummary(
            counts.bytes_out,
            self._usual_partitions,
            records,
            counts.bytes_in,
            tally.without_frames(),
            self._cache.tokens,
            bad_bytes,
            msgspec.msgpack.encode(states) if states else b"",
            result_ids,
        )
        append_summary(path, summary)
        self._tracker.on_entry(f"{self._prefix}{name}", path)

    def _count(self, **more: int) -> None:
        counts = self._counts
        sums = {name: getattr(counts, name) + value for name, value in more.items()}
        self._counts = replace(counts, **sums)
        self._tracker.start_partial_output(self._counts.records_in, self._counts.bytes_in)


def _refresh(state: FileState) -> FileState:
    """Return a state that is known to hold, with the file's current timestamps."""
    if not state.content or is_same_file(state):
        return state
    current = read_state(os.fsdecode(state.path), state.role)
    return current if current.content == state.content else state


def _open_partial_output_writer(path: Path, digests: bool) -> PartialOutputWriter:
    return PartialOutputWriter(path, digests=False)


def _add_tallies(tallies: list[Tally]) -> Tally:
    counters: Counter[str] = Counter()
    errors: Counter[str] = Counter()
    for tally in tallies:
        counters.update(dict(tally.counters))
        errors.update(dict(tally.errors))
    listed = [bad for tally in tallies for bad in tally.skipped][:BAD_RECORDS_KEPT_MAX]
    skipped = sum(tally.records_skipped for tally in tallies)
    uncertain = int(any(tally.uncertain for tally in tallies))
    return Tally(
        tuple(sorted(counters.items())),
        skipped,
        skipped=tuple(listed),
        uncertain=uncertain,
        warnings=join_warnings(*(tally.warnings for tally in tallies)),
        errors=rank_errors(errors),
        unread_files=sum(tally.unread_files for tally in tallies),
        unread_bytes=sum(tally.unread_bytes for tally in tallies),
        further_items=sum(tally.further_items for tally in tallies),
        defaults=sum(tally.defaults for tally in tallies),
        levels=add_levels(*(tally.levels for tally in tallies)),
    )
