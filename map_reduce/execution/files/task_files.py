"""Records the files on which an attempt's partial outputs, and its stage, depend.

The states of a partial output are stored in its cache entry. If the stage is stored too, the
attempt passes them to its node as a *file note*. The job's record only holds the note's digest.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec
from msgspec.structs import replace

from map_reduce.execution.files.earlier_reads import EarlierReads
from map_reduce.execution.files.file_log import FileLog, paused
from map_reduce.execution.files.observer import observing, recording_threads
from map_reduce.execution.files.path_watch import PathWatch
from map_reduce.execution.tracking.progress import ProgressTracker
from map_reduce.messages.cache import FileTracking
from map_reduce.messages.call_cache import VERSIONED_ROLES, FileRole, FileState
from map_reduce.messages.entry_names import file_note_name
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.tally import Tally
from map_reduce.messages.work import StartAttempt
from map_reduce.util.environment import known_secrets
from map_reduce.util.secret_values import conceal


class _JobMemory:
    """What this process keeps between the attempts of a job."""

    def __init__(self) -> None:
        self.watches: dict[tuple[int, str], tuple[PathWatch, EarlierReads]] = {}
        self.unwatched: dict[tuple[int, int | None], EarlierReads] = {}
        self.notes: set[bytes] = set()


_latest_job: dict[str, _JobMemory] = {}


class TaskFiles(FileLog):
    """The log of one attempt, which starts over for each partial output.

    It is thread-safe, because managed calls and the user's own threads add to it.

    Args:
        output: the attempt's output file, beside which notes are written.
    """

    def __init__(self, order: StartAttempt, tracker: ProgressTracker, output: Path) -> None:
        super().__init__()
        attempt = order.attempt
        if attempt.job_id not in _latest_job:
            _latest_job.clear()
        self._job = _latest_job.setdefault(attempt.job_id, _JobMemory())
        self._rules = order.rules.files or FileTracking()
        self._feed = attempt.stage, getattr(order.work, "input", None)
        self._edition = self._rules.editions.get(attempt.stage)
        self._tracker = tracker
        self._output = output
        self._lock = threading.RLock()
        self._has_read = False
        self._earlier: set[EarlierReads] = set()
        self._of_stage: set[FileState] = set()

    @contextmanager
    def running(self) -> Iterator[TaskFiles]:
        """Wrap the attempt. Even if it fails, its functions can keep the files they have read."""
        try:
            with self.recording(), recording_threads(self):
                yield self
        finally:
            self.take_states(has_calls=False)

    def is_costly(self, step: int) -> bool:
        """Return whether a step's functions can access files."""
        return step in self._rules.costly_steps

    def watch(
        self,
        site: tuple[int, str],
        function: Callable[..., Any],
        root: object,
        *,
        has_output: bool,
        skip: int = 0,
    ) -> Callable[..., Any]:
        """Return a function that also records the paths that its calls name.

        Args:
            site: the number of the function's step, and the function's role in that step.
            root: the function as the plan has it, without the wrappers of this attempt.
            has_output, skip: see :meth:`PathWatch.wrap`.
        """
        if site not in self._job.watches:
            with paused():
                self._job.watches[site] = PathWatch(), EarlierReads(root)
        watch, earlier = self._job.watches[site]
        self._earlier.add(earlier)
        watched = watch.wrap(function, self, has_output=has_output, skip=skip)

        def call(*arguments: Any) -> Any:
            with self._lock:
                self.add_built_paths(earlier.built.find(arguments[skip:]))
            return watched(*arguments)

        vars(call)["__wrapped__"] = function
        return call if earlier.built else watched

    def take_states(self, *, has_calls: bool) -> list[FileState]:
        """Return the states of the partial output that has just ended, and start the next one.

        Args:
            has_calls: whether the functions have run, so that they can have used earlier reads.
        """
        if not self._earlier and self._feed not in self._job.unwatched:
            self._job.unwatched[self._feed] = EarlierReads()
        with self._lock:
            is_active = has_calls or self._has_read
            functions = (
                (self._earlier or [self._job.unwatched[self._feed]]) if is_active else [None]
            )
            states = {state: None for earlier in functions for state in self.finish(earlier)}
            super().__init__()
            self._has_read = False
        counts = VERSIONED_ROLES if self._rules.has_version else tuple(FileRole)
        counted = [state for state in states if state.role in counts]
        self.add_to_stage(counted)
        return counted

    @property
    def is_stage_stored(self) -> bool:
        return self._edition is not None

    def add_to_stage(self, states: Iterable[FileState]) -> None:
        """Record files on which the stage depends, but not the current partial output."""
        if self._edition is not None:
            self._of_stage.update(states)

    def add_note(self, tally: Tally, *, has_calls: bool) -> Tally:
        """Pass the files since the last note to the node, and return a tally that names them."""
        self.take_states(has_calls=has_calls)
        if not self._of_stage:
            return tally
        data = msgspec.msgpack.encode(sorted(self._of_stage, key=lambda state: state.path))
        self._of_stage = set()
        digest = digest_of(data + str(self._edition).encode())
        # Often all tasks read the same few files.
        if digest not in self._job.notes:
            path = self._output.with_name("files")
            path.write_bytes(conceal(data, known_secrets()))
            self._tracker.on_entry(file_note_name(digest), path)
            self._job.notes.add(digest)
        return replace(tally, file_notes=(digest,))

    def add_item(self, arguments: Sequence[Any]) -> bool:
        with self._lock:
            return super().add_item(arguments)

    def add_result(self, result: Any) -> bool:
        with self._lock:
            return super().add_result(result)

    def add_states(self, states: Iterable[FileState]) -> None:
        with self._lock:
            super().add_states(states)

    def add_read(self, *arguments: Any, **keywords: Any) -> None:
        with self._lock:
            self._has_read = True
            super().add_read(*arguments, **keywords)

    def add_write(self, *arguments: Any, **keywords: Any) -> None:
        with self._lock:
            super().add_write(*arguments, **keywords)


@contextmanager
def observe_attempt(
    order: StartAttempt, tracker: ProgressTracker, output: Path
) -> Iterator[TaskFiles | None]:
    """Observe an attempt of a cached run. Yield its log, if any of its output is stored."""
    editions = {} if order.rules.files is None else order.rules.files.editions
    is_cached = getattr(order.work, "cache", None) is not None
    with observing():
        if is_cached or order.attempt.stage in editions:
            with TaskFiles(order, tracker, output).running() as files:
                yield files
        else:
            yield None
