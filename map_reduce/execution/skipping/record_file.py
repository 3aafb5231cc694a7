"""Writes all records and keys that an attempt skips to a file.

If the attempt succeeds, its node stores the file as a block of the job, and adds the block's name
to the attempt's tally. So the skipped records count if and only if the attempt's output does.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable
from pathlib import Path
from typing import TYPE_CHECKING, BinaryIO

from map_reduce.errors import InputEncodingError, InputUnreadableError
from map_reduce.execution.batches import TaskInput, UnreadableInput
from map_reduce.execution.diagnostics.error_text import format_error, sanitize_text
from map_reduce.execution.failures import UserCodeFailure
from map_reduce.execution.step_failures import KnownCrash
from map_reduce.messages.local_files import BAD_RECORDS_FILE, LocalEntry
from map_reduce.messages.tally import BadRecord, Suspect
from map_reduce.system.files import delete_file

if TYPE_CHECKING:
    from map_reduce.pickling import skipped_records


SkipReason = UserCodeFailure | Suspect | None
"""Why a record is skipped: an error, evidence from earlier attempts, or None if unreadable."""


class BadRecordFile:
    """The file of an attempt's skipped records, created on the first write. Methods raise OSError.

    The file has one section per partial output. Only an attempt with a cache has several sections.
    """

    def __init__(self, output: Path) -> None:
        self._output = output
        self._file: BinaryIO | None = None
        self._piece_start = 0

    @property
    def _path(self) -> Path:
        return self._output.with_name(f"{self._output.name}.{BAD_RECORDS_FILE}")

    def _ensure_open(self) -> BinaryIO:
        if self._file is None:
            self._file = open(self._path, "w+b")  # noqa: SIM115  closed by close()
        return self._file

    def add(self, phase: str, bad: BadRecord, given: TaskInput, reason: SkipReason) -> str:
        """Write a skipped record or key, and return the class name of its error."""
        from map_reduce.pickling import skipped_records

        skipped = _describe(phase, bad, given, reason)
        skipped_records.write_record(self._ensure_open(), skipped)
        return skipped.error_type

    def start_partial_output(self) -> None:
        self._piece_start = 0 if self._file is None else self._file.tell()

    def restart_partial_output(self) -> None:
        """Discard the skipped records of the current partial output, before it is mapped again."""
        if self._file is not None:
            self._file.truncate(self._file.seek(self._piece_start))

    def append_partial_output_to(self, entry: Path, count: int) -> int:
        """Append the current section's first ``count`` records to a file. Return their size."""
        if not count:
            return 0
        from map_reduce.pickling import skipped_records

        file = self._ensure_open()
        end = file.tell()
        file.seek(self._piece_start)
        with open(entry, "ab") as target:
            size_bytes = sum(target.write(skipped_records.read_frame(file)) for _ in range(count))
        file.seek(end)
        return size_bytes

    def restore(self, entry: LocalEntry, start: int, count: int, *, has_other_tokens: bool) -> None:
        """Copy the skipped records from a cache entry into this file.

        Args:
            has_other_tokens: whether the entry's pickles refer to the script's classes by the
                tokens of an earlier run.
        """
        if not count:
            return
        from map_reduce.pickling import skipped_records

        with entry.open() as source:
            source.seek(start)
            for _ in range(count):
                frame = skipped_records.read_frame(source)
                if has_other_tokens:
                    skipped = skipped_records.decode_frame(frame, pickle.loads)
                    skipped_records.write_record(self._ensure_open(), skipped)
                else:
                    self._ensure_open().write(frame)

    def hand_over(self, take: Callable[[str, Path], None], suffix: str = "") -> None:
        """Pass the file to the node unless it is empty. Later records are written to a new file."""
        if self._file is not None and self._file.tell():
            self._file.close()
            self._file = None
            take(BAD_RECORDS_FILE + suffix, self._path)

    def close(self) -> None:
        """Delete the file, unless the node has taken it."""
        if self._file is not None:
            try:
                self._file.close()
            finally:
                delete_file(self._path)


def _describe(
    phase: str, bad: BadRecord, given: TaskInput, reason: SkipReason
) -> skipped_records.SkippedRecord:
    from map_reduce.pickling import skipped_records
    from map_reduce.readers.text.lines import Undecodable

    source = given.value
    step = phase
    error = bad.error
    error_type = InputUnreadableError.__name__
    if type(source) is Undecodable:
        source = source.data
        step = "read"
        if isinstance(source, bytes):
            error_type = InputEncodingError.__name__
    elif type(source) is UnreadableInput:
        source = None
        step = "read"
    record = source
    if isinstance(reason, UserCodeFailure):
        kind = reason.kind if reason.original is None else type(reason.original)
        error_type = kind.__name__
        error = reason.headline or format_error(reason.original)
        step = step if reason.step is None else reason.step.text
        record = reason.items[0] if reason.items else source
    crash = reason.original if isinstance(reason, UserCodeFailure) else reason
    if isinstance(crash, Suspect | KnownCrash):
        error_type = (crash.cause or error.partition(":")[0]).rpartition(".")[2]
    file, number = given.origin or ("", None)
    texts = map(sanitize_text, (step, error_type, error))
    return skipped_records.SkippedRecord(record, given.key, source, file, number, *texts)
