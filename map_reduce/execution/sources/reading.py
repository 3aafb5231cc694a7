"""Calls the user's ``read`` function, and treats its errors like those of a damaged file."""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterator, Mapping
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

from map_reduce.errors import InputChangedError, InputUnreadableError
from map_reduce.execution.batches import UnreadableInput, require_block
from map_reduce.execution.diagnostics.error_text import format_error
from map_reduce.execution.failures import RecordLocation, UserCodeFailure
from map_reduce.execution.operations.result_reader import iterate_results
from map_reduce.execution.shuffle.serialization import load
from map_reduce.execution.sources.live_records import UNIT
from map_reduce.execution.tracking.progress import READ_PHASE, ProgressTracker
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages.splits import SourcePart
from map_reduce.plan.labels import StepLabel

_READ_STEP = StepLabel(-1, "read")

_END = object()


class PartRecords:
    """One call of ``read`` at a time, with its position.

    Args:
        block: the file that contains the pickled part, if the part is a block.

    Attributes:
        is_bad: decides whether an error in ``read`` makes the rest of the part a bad record. It is
            None if the job allows no bad records.
        crashes: for each record at which ``read`` has crashed or timed out in an earlier attempt,
            the error message.
    """

    def __init__(
        self,
        split: SourcePart,
        block: Path | None,
        functions: LoadedFunctions,
        tracker: ProgressTracker,
    ) -> None:
        assert functions.converters is not None
        self.is_bad: Callable[[UserCodeFailure], bool] | None = None
        self.crashes: Mapping[int, str] = {}
        self._split = split
        self._block = block
        read: Any = functions.converters[split.function]
        # A `SeededRead` also takes the part's name. Its module is imported only with a seed.
        self._read = partial(read, split.name) if hasattr(type(read), "seeds_each_part") else read
        self._tracker = tracker
        self._records: Generator[Any, None, None] | None = None
        self._number = 0

    def open_at(self, first: int) -> Iterator[Any]:
        """Return the records from ``first`` on. ``read`` is called again if it has passed them.

        Raises:
            UserCodeFailure: ``read`` has failed. The iterator raises this too.
            InputChangedError: the part has fewer records than before.
        """
        if self._records is None or first < self._number:
            self.close()
            self._records = self._read_part()
            self._number = 0
        while self._number < first:
            self._tracker.is_alive = True
            # Skipping the placeholder would silently lose the rest of the part.
            if type(self._take(self._records)) is UnreadableInput:
                raise self._make_changed_error()
        return self._records

    def read_at(self, number: int) -> Any:
        """Return the record with this number. Raises the same errors as :meth:`open_at`."""
        return self._take(self.open_at(number))

    def _take(self, records: Iterator[Any]) -> Any:
        record = next(records, _END)
        if record is _END:
            raise self._make_changed_error()
        return record

    def _make_changed_error(self) -> InputChangedError:
        return InputChangedError(
            f"{self._split.name} had to be read again, and now has fewer records. Make read() "
            "yield the same records each time"
        )

    def close(self) -> None:
        """Stop ``read``, so that it closes its files and connections."""
        if self._records is not None:
            self._records.close()
            self._records = None

    def _read_part(self) -> Generator[Any, None, None]:
        split = self._split
        data = split.data if split.ref is None else require_block(self._block).read_bytes()
        [part] = load(data, "the parts of the Source", InputUnreadableError)
        start = partial(self._read, part)
        is_traced = self._tracker.note is not None or bool(self.crashes)
        try:
            for record in self._trace(start) if is_traced else iterate_results(start()):
                self._number += 1
                yield record
        except GeneratorExit:
            raise
        except BaseException as error:  # noqa: BLE001  user code can raise anything
            yield from self._handle_error(error)

    def _trace(self, start: Callable[[], Any]) -> Iterator[Any]:
        """Yield the records, and name each one in the crash trace while it is being read."""
        records: Iterator[Any] | None = None
        for number in count():
            if number in self.crashes:
                yield self._skip_rest(self.crashes[number])
                return
            if (note := self._tracker.note) is not None:
                # The node blames a record only for a crash in the map phase, so report that phase
                # if bad records are skipped. Otherwise, a crash here is attributed to read().
                phase = READ_PHASE if self.is_bad is None else "map"
                note(phase, number, self._describe_position(), "")
            if records is None:
                records = iterate_results(start())
            record = next(records, _END)
            if note is not None:
                note("", -1, "", "")
            if record is _END:
                return
            yield record

    def _handle_error(self, error: BaseException) -> Iterator[UnreadableInput]:
        """Yield the bad record that stands for the rest of the part, or raise the failure."""
        position = self._describe_position()
        location = RecordLocation("map", self._number, position, "")
        where = f"in read, at {position} (counted from 0)"
        failure = UserCodeFailure(InputUnreadableError, where, original=error, location=location)
        failure.step = _READ_STEP
        if self.is_bad is None:
            raise failure from error
        if failure.is_out_of_memory or failure.affects_whole_job:
            # With a location, the attempt would skip the record that it has mapped last.
            failure.location = None
            raise failure from error
        # If the error needs confirmation, this attempt fails, and another one retries the part.
        if self.is_bad(failure):
            rest = self._skip_rest(format_error(error))
            self._number += 1
            yield rest

    def _skip_rest(self, reason: str) -> UnreadableInput:
        return UnreadableInput(reason, self._split.size_bytes)

    def _describe_position(self) -> str:
        return f"{UNIT} {self._number} of {self._split.name}"
