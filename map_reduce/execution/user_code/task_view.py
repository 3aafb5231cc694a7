"""Exposes information about the running attempt to functions that process whole tasks."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import cached_property

from msgspec.structs import replace

from map_reduce.counters import has_counts
from map_reduce.execution.diagnostics.worker_health import HEALTH
from map_reduce.execution.tracking.progress import READ_PHASE, ProgressTracker
from map_reduce.messages import names
from map_reduce.messages.local_files import LocalInput
from map_reduce.messages.splits import BlockText, FileText, FileTexts, Split, SplitGroup
from map_reduce.messages.work import MapWork, ReduceWork, StartAttempt, WholeWork
from map_reduce.util.running_task import RunningTask

SPLITS_MAX = 1 << 24
"""Upper bound on a job's splits. Used to give unique numbers to tasks that start within a split."""


class TaskView(RunningTask):
    """The :class:`RunningTask` that user code sees during an attempt."""

    def __init__(self, order: StartAttempt, local: LocalInput, tracker: ProgressTracker) -> None:
        work = order.work
        self._split = work.split if isinstance(work, MapWork | WholeWork) else None
        self.input = getattr(work, "input", 0)
        sides = zip(order.side_inputs, local.side_inputs, strict=True)
        self.shared_files = {names.last_part(side.end.name): path for side, path in sides}
        self._block = local.split
        self._tracker = tracker
        self._skips = order.skipping is not None
        if isinstance(work, ReduceWork):
            self.number = work.first_partition
        elif isinstance(work, MapWork):
            self.number = order.attempt.task + work.first * SPLITS_MAX
            self.has_fallback_node = work.has_fallback_node

    def keep_alive(self) -> None:
        self._tracker.is_alive = True

    def hand_over_record(self, error: BaseException) -> bool:
        window = self._tracker.window
        # Only the wrappers that skip records can roll back a record's counts.
        if self._skips or has_counts() or not (window.is_mapping and HEALTH.is_declared(error)):
            return False
        number = window.record_number()
        if not window.release_from(number, HEALTH.describe_handover(number)):
            return False
        HEALTH.retire()
        return True

    def trace_reading(self, describe: Callable[[], str]) -> None:
        if self._tracker.note is not None:
            self._tracker.note(READ_PHASE, -1, describe(), "")

    def byte_range(self, path: str, line: int) -> tuple[int, int]:
        part = self._parts.get(path)
        # Samples and archive members have no byte range.
        if part is None:
            return line, 0
        if isinstance(part, FileText):
            start = part.text_start or part.start
            length = part.end - part.start
        else:
            start = part.start
            length = self._block.stat().st_size if self._block else 0
        skipped = 0 if line == part.first_line else self._bytes_before(part, line)
        return start + skipped, max(0, length - skipped)

    @cached_property
    def _parts(self) -> dict[str, FileText | BlockText]:
        return {part.path: part for part in _list_parts(self._split)}

    def _bytes_before(self, part: FileText | BlockText, line: int) -> int:
        """Return the total size in bytes of the part's lines before line number ``line``.

        Another task maps those lines.
        """
        from map_reduce.execution.inputs.text_batches import read_text_chunks

        skipped = 0
        lines = line - part.first_line
        # Only strict text is read as raw chunks. Nothing is decoded, so "strict" cannot raise.
        plain = replace(part, format=replace(part.format, errors="strict"))
        for chunk in read_text_chunks(plain, self._block):
            if chunk is None:
                break
            if lines < chunk.lines:
                return skipped + len(chunk.data) - len(chunk.data.split(b"\n", lines)[-1])
            skipped += len(chunk.data)
            lines -= chunk.lines
        # Count one byte, the line ending, for each line that could not be measured.
        return skipped + lines


def _list_parts(split: Split | None) -> Iterator[FileText | BlockText]:
    if isinstance(split, SplitGroup):
        for member in split.splits:
            yield from _list_parts(member)
    elif isinstance(split, FileText | FileTexts):
        from map_reduce.readers.split_reader import files_in_split

        yield from files_in_split(split)
    elif isinstance(split, BlockText):
        yield split
