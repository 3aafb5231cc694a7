"""Measures how the time of an attempt is divided: reading, the user's functions, and grouping.

Grouping is all other work of the library, so it includes shuffling and writing. The time is
sampled, in two ways:

- **Processor time** is sampled by a timer signal (``native/sampler.h``), which sees the main thread
  wherever it is, also in compiled code.
- **Waiting**, as for a server or a disk, is sampled by the watcher thread. That thread sees the
  main thread only where it gives up the interpreter lock, which is right for waiting.

Without the timer, the watcher thread samples all time. Then the time of compiled code tends to
count for the Python code that runs next.

For a profile, the watcher thread samples a hundred times a second. It adds the time since its last
sample to the functions that run then, callers before callees.
"""

from __future__ import annotations

import enum
import functools
import os
import sys
import threading
import time
from collections.abc import Iterator, Sequence
from io import FileIO
from types import FrameType, ModuleType
from typing import Protocol, TypeVar

from map_reduce.messages.tally import STACKS_MAX
from map_reduce.util.environment import PACKAGE_FOLDER
from map_reduce.util.native import compiled

T = TypeVar("T")

SAMPLE_INTERVAL_S = 0.05

TIMER_INTERVAL_S = 0.005

PROFILE_INTERVAL_S = 0.01

WAIT_S_MIN = 0.001
"""A shorter wait at the end of an attempt is not measured, which would slow down tiny tasks."""

DEPTH_MAX = 50

NAME_CHARACTERS_MAX = 100


def _in_package(*names: str) -> tuple[str, ...]:
    return tuple(os.path.join(PACKAGE_FOLDER, *name.split("/")) for name in names)


_WORKER_FILES = _in_package("execution/", "workers/", "readers/")
_READER_FILES = _in_package("readers/", "execution/batches.py")
_AWAITING_CALLS_FILES = _in_package("execution/calls/reorder_buffer.py")
_HELPER_FILES = _in_package("messages/", "pickling/", "util/", "writers")
_STANDARD_LIBRARY = os.path.join(os.path.dirname(os.__file__), "")
_SITE_PACKAGES = tuple(
    os.path.join(_STANDARD_LIBRARY, f"{prefix}-packages", "") for prefix in ("site", "dist")
)


class Activity(enum.Enum):
    """What a worker spends time on."""

    READING = enum.auto()
    USER_CODE = enum.auto()
    GROUPING = enum.auto()


def as_reading(iterator: Iterator[T]) -> Iterator[T]:
    """Return an iterator with the same items, whose time counts as reading."""
    return iterator if compiled is None else compiled.Reading(iterator)


def find_activity(files: Sequence[str]) -> Activity:
    """Return the activity of a thread from the files of its frames, the innermost first.

    The outer frames can be missing.
    """
    if _count_user_frames(files):
        return Activity.USER_CODE
    caller = next((file for file in files if file.startswith(_WORKER_FILES)), "")
    if caller.startswith(_AWAITING_CALLS_FILES):  # the user's function runs in other threads
        return Activity.USER_CODE
    return Activity.READING if caller.startswith(_READER_FILES) else Activity.GROUPING


def _count_user_frames(files: Sequence[str]) -> int:
    """Return how many of the innermost frames belong to a call of one of the user's functions."""
    count = next((at for at, file in enumerate(files) if file.startswith(_WORKER_FILES)), None)
    if count is None:  # only user code is that deep
        return len(files)
    if not count or files[count].startswith(_READER_FILES):
        return 0
    called = files[count - 1]
    is_standard = called.startswith((_STANDARD_LIBRARY, "<frozen ")) and not called.startswith(
        _SITE_PACKAGES
    )
    return 0 if is_standard or called.startswith(_HELPER_FILES) else count


def running_user_frames(frame: FrameType | None) -> list[FrameType]:
    """The frames from a thread's innermost one to the user's function that this library calls.
    Empty if the thread is not in user code."""
    frames = _list_frames(frame)
    count = _count_user_frames([each.f_code.co_filename for each in frames])
    return frames[:count] if count < len(frames) else []


def _list_frames(frame: FrameType | None) -> list[FrameType]:
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames


@functools.lru_cache(maxsize=1024)
def _find_file(globals_id: int) -> str:
    """Return the file of the module that has these globals; "" if there is none."""
    for module in [*sys.modules.values()]:
        if type(module) is ModuleType and id(vars(module)) == globals_id:
            return str(vars(module).get("__file__") or "")
    return ""


class Timer(Protocol):
    """Samples the processor time of a thread."""

    def is_running(self) -> bool:
        """Return False if the timer has stopped, because user code wants its signal."""

    def take_samples(self) -> Iterator[tuple[Activity, float]]:
        """Yield the activity and the seconds of each new sample."""

    def read_busy_s(self, *, quickly: bool = False) -> float:
        """Return for how long the thread has run, or has been ready to run.

        Args:
            quickly: take the time in which it was ready from the last call without this argument.
        """


class SignalTimer:
    """The timer of the thread that creates it. :func:`start_timer` does that."""

    def __init__(self) -> None:
        self._clock = time.pthread_getcpuclockid(threading.get_ident())
        self._thread = threading.get_native_id()
        self._queued_s = 0.0

    def is_running(self) -> bool:
        return compiled is not None and compiled.is_sampling()

    def take_samples(self) -> Iterator[tuple[Activity, float]]:
        assert compiled is not None
        for intervals, is_reading, globals_ids in iter(compiled.take_sample, None):
            files = [*map(_find_file, globals_ids)]
            activity = Activity.READING if is_reading else find_activity(files)
            yield activity, intervals * TIMER_INTERVAL_S

    def read_busy_s(self, *, quickly: bool = False) -> float:
        if not quickly:
            self._queued_s = self._read_queued_s()
        return time.clock_gettime(self._clock) + self._queued_s

    def _read_queued_s(self) -> float:
        """Return for how long the thread has waited for a processor, as far as the system tells."""
        try:
            # Not ``open``, which user code can have replaced.
            with FileIO(f"/proc/self/task/{self._thread}/schedstat") as file:
                return int(file.read(128).split()[1]) / 1e9
        except (OSError, MemoryError):
            return self._queued_s


def start_timer() -> Timer | None:
    """Start to sample the processor time of this thread. Return None if that is impossible."""
    is_started = compiled is not None and compiled.start_sampling(TIMER_INTERVAL_S)
    return SignalTimer() if is_started else None


class TimeSampler:
    """The time of one attempt, by activity. The watcher thread calls :meth:`sample`, and the main
    thread all other methods.

    Args:
        profile: adds up the time of each function, if given.
        waits_in: that of the previous attempt.

    Attributes:
        seconds: the time of each activity.
        waits_in: the activity in which the thread was last seen waiting, if any.
    """

    def __init__(
        self,
        timer: Timer | None = None,
        profile: Profile | None = None,
        waits_in: Activity | None = None,
    ) -> None:
        self.profile = profile
        self.waits_in = waits_in
        self.seconds = dict.fromkeys(Activity, 0.0)
        self._timer = timer
        self._sampled_s: float | None = None  # None until the attempt begins
        self._busy_s = 0.0

    def begin(self, now_s: float) -> None:
        """Start measuring. The time before, in which the functions were loaded, does not count.

        Args:
            now_s: the current time of any clock that never runs backwards.
        """
        if self._timer is not None:
            for _ in self._timer.take_samples():
                continue
            self._busy_s = self._timer.read_busy_s(quickly=True)
        self._sampled_s = now_s

    def sample(self, frame: FrameType | None, now_s: float) -> None:
        """Add the time since the last sample. ``frame``: the watched thread's innermost one."""
        if self._sampled_s is None or now_s <= self._sampled_s:
            return
        elapsed_s, self._sampled_s = now_s - self._sampled_s, now_s
        if self.profile is not None and (frames := running_user_frames(frame)):
            self.profile.add(frames, elapsed_s)
        activity = find_activity([each.f_code.co_filename for each in _list_frames(frame)])
        if self._timer is None or not self._timer.is_running():
            self.seconds[activity] += elapsed_s
            return
        waited_s = self._measure_wait(self._timer, elapsed_s)
        self.seconds[activity] += waited_s
        if waited_s > elapsed_s / 2:
            self.waits_in = activity
        self._add_samples(self._timer)

    def end(self, now_s: float) -> None:
        """Stop measuring. A wait since the last sample counts for :attr:`waits_in`, because many
        attempts are shorter than the time between two samples."""
        sampled_s, self._sampled_s = self._sampled_s, None
        if self._timer is None or not self._timer.is_running() or sampled_s is None:
            return
        self._add_samples(self._timer)
        ran_s = self._timer.read_busy_s(quickly=True) - self._busy_s
        if self.waits_in is not None and now_s - sampled_s - ran_s > WAIT_S_MIN:
            self.seconds[self.waits_in] += self._measure_wait(self._timer, now_s - sampled_s)

    def _measure_wait(self, timer: Timer, elapsed_s: float) -> float:
        """Return how much of the time since the last sample the thread was not busy."""
        before_s, self._busy_s = self._busy_s, timer.read_busy_s()
        return max(0.0, elapsed_s - (self._busy_s - before_s))

    def _add_samples(self, timer: Timer) -> None:
        for activity, seconds in timer.take_samples():
            self.seconds[activity] += seconds


class Profile:
    """The profile of one attempt."""

    def __init__(self) -> None:
        self._seconds: dict[str, float] = {}

    def add(self, frames: list[FrameType], elapsed_s: float) -> None:
        """Add time to these frames, the innermost first."""
        stack = ";".join(_describe_frame(frame) for frame in reversed(frames[:DEPTH_MAX]))
        self._seconds[stack] = self._seconds.get(stack, 0.0) + elapsed_s

    def top_stacks(self) -> tuple[tuple[str, float], ...]:
        """The stacks with the most time."""
        stacks = sorted([*self._seconds.items()], key=lambda item: -item[1])
        return tuple(stacks[:STACKS_MAX])


def _describe_frame(frame: FrameType) -> str:
    code = frame.f_code
    name = f"{code.co_name} ({os.path.basename(code.co_filename)}:{code.co_firstlineno})"
    text = name[:NAME_CHARACTERS_MAX].replace(";", ",")
    return text.encode("utf-8", "backslashreplace").decode()
