"""Stores the remaining records of a part, so that other workers can run slow steps on them.

The attempt measures how long the steps take for each record. If they are slow and slots are idle,
it reads the rest of the part into a file, the *spool*, and ends. Its node stores the spool as a
block, and the master divides it like any stored input (``scheduling/jobs/spools.py``)::

    attempt       │ mapped │ read and spooled                          │
    new tasks              │ mapped  │ mapped  │ mapped  │ mapped      │
"""

from __future__ import annotations

import math
import pickle
import time
from collections.abc import Callable, Generator, Iterable, Iterator
from itertools import chain, islice
from pathlib import Path
from typing import Any

from map_reduce.execution.shuffle.serialization import dump_lists, load
from map_reduce.execution.sources.copies import RecordPickler
from map_reduce.execution.sources.live_records import UNIT
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.execution.tracking.work_stealing import FILLING_S_MAX, REST_S_MIN
from map_reduce.messages.local_files import SPOOL_FILE
from map_reduce.messages.splits import PartItems
from map_reduce.messages.work import HEAVY_S, SHARED_S_MIN, Rest
from map_reduce.system.files import delete_file
from map_reduce.util.user_warnings import warn

PERIOD_S = 0.05
"""Minimum time over which the speed of the steps is measured."""

CONCLUSIVE_S = 2.0
"""Length from which a single slow period is enough. A shorter one can be an import or a pause."""

RECORD_S_MIN = 30e-6
"""Minimum time of the steps per record for which copying the record pays off."""

RUN_RECORDS = 8
"""Number of fast records that are timed together, and so delay the detection of slow ones."""

BYTE_S = 10e-9
"""Approximate time to copy, store and load one byte of a record."""

CHUNK_BYTES = 256 << 10

CHECKED_RECORD_S_MIN = 1e-3
"""Minimum time of the steps per record for which every record is checked for obstacles."""


class _Period:
    """Measures the time that the steps take for consecutive records, from number ``first`` on.

    Attributes:
        end_s: the earliest time at which the period can end.
        steps_s: the time that the steps have taken so far.
    """

    def __init__(self, first: int, start_s: float, length_s: float = PERIOD_S) -> None:
        self._first = first
        self._start_s = start_s
        self.end_s = start_s + length_s
        self.steps_s = 0.0

    def measure_record_s(self, end: int) -> float:
        """Return the steps' mean time for the records before number ``end``."""
        return self.steps_s / (end - self._first)

    def is_mostly_steps(self, now_s: float) -> bool:
        """Return whether the steps have taken longer than the reader."""
        return 2 * self.steps_s > now_s - self._start_s


class Spooler:
    """Decides whether an attempt spools the rest of its part, and writes the spool.

    Args:
        name: the part's name.
        is_urgent: whether to spool as soon as possible, however fast the steps are.
        find_obstacle: returns why the reader must wait for a record's steps, or "" if it need not.
        offset: the number of the attempt's records that precede the part, if it is in a run.
    """

    def __init__(
        self,
        name: str,
        path: Path,
        tracker: ProgressTracker,
        *,
        is_urgent: bool,
        find_obstacle: Callable[[Any], str] = lambda _: "",
        offset: int = 0,
    ) -> None:
        self._offset = offset
        self._find_obstacle = find_obstacle
        self._name = name
        self._path = path
        self._tracker = tracker
        self._is_urgent = is_urgent
        self._spooled: PartItems | None = None

    def watch(self, records: Iterator[Any], first: int) -> Iterator[Any]:
        """Return the records, which start at number ``first``, until the rest is spooled."""
        return chain.from_iterable(self._iter_runs(records, first))

    def hand_over(self) -> PartItems | None:
        """Pass the spool to the node, and return its description. Return None if there is none."""
        if self._spooled is not None:
            self._tracker.on_entry(SPOOL_FILE, self._path)
        return self._spooled

    def discard(self) -> None:
        """Delete the spool, unless the node has taken it."""
        self._spooled = None
        delete_file(self._path)

    def take_back(self) -> None:
        """Undo the spooling, because the attempt starts over with another read of the part."""
        if self._spooled is not None:
            self._tracker.window.take_back_unread()
            self.discard()

    def _iter_runs(self, records: Iterator[Any], first: int) -> Iterator[Iterable[Any]]:
        slow = yield from self._yield_until_slow(records, first)
        if slow is not None:
            yield self._spool(records, *slow)
            yield records

    def _yield_until_slow(
        self, records: Iterator[Any], first: int
    ) -> Generator[Iterable[Any], None, tuple[int, float, float] | None]:
        """Return the last arguments of :meth:`_spool`, or None at the end of the records."""
        now = time.perf_counter
        tracker = self._tracker
        first_start_s = now()
        period = _Period(first, first_start_s, 0.0 if self._is_urgent else PERIOD_S)
        was_slow = False
        number = first
        run_start_s = first_start_s
        checks_runs = not self._is_urgent
        for record in records:
            start_s = now()
            yield (record,)
            end_s = now()
            period.steps_s += end_s - start_s
            number += 1
            if checks_runs and not (number - first) % RUN_RECORDS:
                if end_s - run_start_s < RUN_RECORDS * RECORD_S_MIN:
                    number += yield from _yield_while_fast(records)
                    # Only some records might be slow, so from now on a whole period must be fast.
                    checks_runs = False
                    end_s = now()
                    period = _Period(number, end_s)
                    was_slow = False
                run_start_s = end_s
            if end_s < period.end_s:
                continue
            record_s = period.measure_record_s(number)
            filling = (first - number) % tracker.window.batch_records
            if filling and not self._can_end_batch(filling, record_s, end_s - first_start_s):
                continue
            # If reading takes most of the time, other workers would gain little.
            threshold_s = self._find_threshold(end_s - first_start_s)
            is_slow = record_s > threshold_s and period.is_mostly_steps(end_s)
            is_due = is_slow and (was_slow or period.steps_s > CONCLUSIVE_S)
            is_wanted = tracker.has_idle_slots or tracker.is_preempted
            is_allowed = math.isfinite(tracker.window.patience_s)
            if is_allowed and (self._is_urgent or (is_due and is_wanted)):
                return number, record_s, FILLING_S_MAX if filling else REST_S_MIN
            checks_runs = record_s < RECORD_S_MIN and not self._is_urgent
            was_slow = is_slow
            period = _Period(number, end_s)
        return None

    def _can_end_batch(self, filling: int, record_s: float, spent_s: float) -> bool:
        """Return whether a write's batch can end now, although ``filling`` records are missing."""
        window = self._tracker.window
        is_slow = record_s > HEAVY_S and filling * record_s > FILLING_S_MAX
        # The later tasks get batches of the same length, which must not be tiny.
        is_due = is_slow and spent_s > SHARED_S_MIN
        return is_due and window.has_write_batches and window.can_share(spent_s)

    def _find_threshold(self, spent_s: float) -> float:
        """Return the time per record above which the steps count as slow."""
        # As for files, idle slots alone never justify a division that could change the results.
        return RECORD_S_MIN if self._tracker.window.can_share(spent_s) else HEAVY_S

    def _spool(
        self, records: Iterator[Any], first: int, record_s: float, rest_s_min: float
    ) -> Iterator[Any]:
        """Spool and release the records, or else yield those that were read for the spool.

        Args:
            first: the number of the next record.
            record_s: the steps' time per record.
            rest_s_min: the minimum time for all remaining records that justifies a release.
        """
        writer = _SpoolWriter(self._path, self._name, first)
        pickler = RecordPickler()
        kept = []
        for record in records:
            self._tracker.is_alive = True
            is_checked = writer.count < RUN_RECORDS or record_s >= CHECKED_RECORD_S_MIN
            obstacle = self._find_obstacle(record) if is_checked else ""
            data = None if obstacle else pickler.dump(record)
            if data is None:
                self._warn_of_idle_slots(obstacle or pickler.problem)
            if data is None or not writer.add(data):
                kept.append(record)
                break
            if not self._is_urgent and writer.size_bytes * BYTE_S > writer.count * record_s:
                break
        else:
            is_long = self._is_urgent or writer.count * record_s >= rest_s_min
            if writer.count and is_long and writer.flush():
                start = self._offset + first
                self._release(start, start + writer.count, record_s)
                return
        yield from writer.read_back()
        yield from kept

    def _release(self, first: int, end: int, record_s: float) -> None:
        self._spooled = PartItems(b"", None, end, first_index=0, has_origins=True, absent=first)
        rest = Rest(
            first=first,
            known=end,
            kept_bytes=0,
            record_s=record_s,
            read_s=0.0,
            expected=end,
            is_for_idle_slots=record_s < HEAVY_S,
        )
        self._tracker.window.release_unread(rest)

    def _warn_of_idle_slots(self, problem: str) -> None:
        if not self._is_urgent:
            warn(
                f"one worker runs the slow steps for all records of {self._name}, because they "
                f"cannot be sent to other workers: {problem}. Yield dicts, tuples or dataclasses, "
                "or add rebalance() after a map that creates them",
                subject="records of a Source",
            )


def _yield_while_fast(records: Iterator[Any]) -> Generator[Iterable[Any], None, int]:
    """Yield runs of records until a period has been slow, and return the number of records.

    Timing each record would add a tenth to the cost of parsing it.
    """
    count = period_first = 0
    period_start_s = time.perf_counter()
    for record in records:
        yield (record,)
        yield islice(records, RUN_RECORDS - 1)
        count += RUN_RECORDS
        now_s = time.perf_counter()
        if now_s - period_start_s >= PERIOD_S:
            if now_s - period_start_s > (count - period_first) * RECORD_S_MIN:
                break
            period_first = count
            period_start_s = now_s
    return count


class _SpoolWriter:
    """Writes records with their origins, in the format of a stage's output."""

    def __init__(self, path: Path, name: str, first: int) -> None:
        self.count = 0
        self.size_bytes = 0
        self._path = path
        self._name = name
        self._next = first
        self._chunk: list[Any] = []
        self._chunk_bytes = 0
        path.write_bytes(b"")

    def add(self, data: bytes) -> bool:
        """Add a pickled record. Return False if it is rejected, because :meth:`flush` failed."""
        if self._chunk_bytes > CHUNK_BYTES and not self.flush():
            return False
        self._chunk.append(pickle.loads(data))
        self._chunk_bytes += len(data)
        self.count += 1
        self.size_bytes += len(data)
        return True

    def flush(self) -> bool:
        """Write the buffered records. Return False if other processes could not load them."""
        numbers = range(self._next, self._next + len(self._chunk))
        try:
            data = dump_lists([(self._name, UNIT, number) for number in numbers], self._chunk)
        except MemoryError:
            raise
        except Exception:  # noqa: BLE001  a record's class can refer to anything, such as a lock
            return False
        with self._path.open("ab") as file:
            file.write(data)
        self._next = numbers.stop
        self._chunk = []
        self._chunk_bytes = 0
        return True

    def read_back(self) -> Iterator[Any]:
        """Yield all added records."""
        size_bytes = self._path.stat().st_size
        with self._path.open("rb") as file:
            while file.tell() < size_bytes:
                yield from load(file, "the records of the Source")[1]
        yield from self._chunk
