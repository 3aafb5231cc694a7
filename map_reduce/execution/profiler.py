"""Measures how much time an attempt spends on reading, user code, writing and grouping.

"Grouping" covers all other work of the library, including the shuffle. The watcher thread samples
the main thread's stack. It can do so only when the main thread releases the GIL, so time spent in C
code tends to be attributed to the Python code that runs next.

If profiling is enabled, the watcher thread samples a hundred times per second. It attributes the
time since the previous sample to the current call stack, which lists callers before callees.
"""

from __future__ import annotations

import enum
import os
from collections.abc import Sequence
from types import FrameType
from typing import TYPE_CHECKING

from map_reduce.messages.tally import STACKS_MAX
from map_reduce.util.environment import PACKAGE_FOLDER

if TYPE_CHECKING:
    from map_reduce.execution.pipeline.step_meter import StepMeter

SAMPLE_INTERVAL_S = 0.05

PROFILE_INTERVAL_S = 0.01

DEPTH_MAX = 50

NAME_CHARACTERS_MAX = 100


def _get_package_paths(*names: str) -> tuple[str, ...]:
    return tuple(os.path.join(PACKAGE_FOLDER, *name.split("/")) for name in names)


_WORKER_FILES = _get_package_paths("execution/", "workers/", "readers/")
_READER_FILES = _get_package_paths(
    "readers/", "execution/inputs/batch_reader.py", "execution/inputs/text_batches.py"
)
_WRITER_FILES = _get_package_paths(
    "writers/",
    "execution/outputs/result_writer.py",
    "execution/outputs/file_writers.py",
    "execution/saving/partitions.py",
    "execution/pipeline/staging.py",
)
_AWAITING_CALLS_FILES = _get_package_paths("execution/calls/reorder_buffer.py")
_HELPER_FILES = _get_package_paths("messages/", "pickling/", "util/", "writers")
_STANDARD_LIBRARY = os.path.join(os.path.dirname(os.__file__), "")
_SITE_PACKAGES = tuple(
    os.path.join(_STANDARD_LIBRARY, f"{prefix}-packages", "") for prefix in ("site", "dist")
)


class Activity(enum.Enum):
    """A category of work on which a worker spends time."""

    READING = enum.auto()
    USER_CODE = enum.auto()
    GROUPING = enum.auto()
    WRITING = enum.auto()


def find_activity(files: Sequence[str]) -> Activity:
    """Determine a thread's activity from the file names of its stack frames, innermost first."""
    if _count_user_frames(files):
        return Activity.USER_CODE
    caller = next((file for file in files if file.startswith(_WORKER_FILES)), "")
    # The map loop is waiting for the user's function, which runs in other threads.
    if caller.startswith(_AWAITING_CALLS_FILES):
        return Activity.USER_CODE
    if caller.startswith(_READER_FILES):
        return Activity.READING
    is_writing = any(file.startswith(_WRITER_FILES) for file in files)
    return Activity.WRITING if is_writing else Activity.GROUPING


def _count_user_frames(files: Sequence[str]) -> int:
    """Return how many of the innermost frames belong to a call of one of the user's functions."""
    count = next((at for at, file in enumerate(files) if file.startswith(_WORKER_FILES)), None)
    # If no frame belongs to the worker, the whole stack is user code.
    if count is None:
        return len(files)
    if not count or files[count].startswith(_READER_FILES):
        return 0
    called = files[count - 1]
    is_standard = called.startswith((_STANDARD_LIBRARY, "<frozen ")) and not called.startswith(
        _SITE_PACKAGES
    )
    return 0 if is_standard or called.startswith(_HELPER_FILES) else count


def running_user_frames(frame: FrameType | None) -> list[FrameType]:
    """Return a thread's stack frames, from the innermost one up to the user's function.

    The list is empty if the thread is not running user code.
    """
    frames = _list_frames(frame)
    count = _count_user_frames([each.f_code.co_filename for each in frames])
    return frames[:count] if count < len(frames) else []


def _list_frames(frame: FrameType | None) -> list[FrameType]:
    frames = []
    while frame is not None:
        frames.append(frame)
        frame = frame.f_back
    return frames


class TimeSampler:
    """Accumulates the time that one attempt spends on each activity.

    The watcher thread calls :meth:`sample`, and the main thread calls all other methods.

    Args:
        profile: if given, accumulates the time spent in each function.

    Attributes:
        seconds: the total time for each activity.
    """

    def __init__(self, profile: Profile | None = None) -> None:
        self.profile = profile
        self.seconds = dict.fromkeys(Activity, 0.0)
        # The time of the last sample, or None while no attempt is being measured.
        self._sampled_s: float | None = None

    def start(self, now_s: float) -> None:
        """Start measuring. The earlier time, which includes loading the functions, is not counted.

        Args:
            now_s: the current time of a monotonic clock.
        """
        self._sampled_s = now_s

    def sample(self, frame: FrameType | None, now_s: float, steps: StepMeter | None = None) -> None:
        """Attribute the time since the last sample to the current activity and pipeline step.

        Args:
            frame: the innermost frame of the sampled thread.
        """
        if self._sampled_s is None or now_s <= self._sampled_s:
            return
        elapsed_s = now_s - self._sampled_s
        self._sampled_s = now_s
        if self.profile is not None and (frames := running_user_frames(frame)):
            self.profile.add(frames, elapsed_s)
        frames = _list_frames(frame)
        activity = find_activity([each.f_code.co_filename for each in frames])
        self.seconds[activity] += elapsed_s
        if steps is not None:
            steps.sample(frames, activity is Activity.READING, elapsed_s)

    def end(self) -> None:
        """Stop measuring. The time since the last sample is not counted."""
        self._sampled_s = None


class Profile:
    """The time that one attempt has spent in each call stack of user code."""

    def __init__(self) -> None:
        self._seconds: dict[str, float] = {}

    def add(self, frames: list[FrameType], elapsed_s: float) -> None:
        """Add ``elapsed_s`` to the call stack that consists of ``frames``, innermost first."""
        stack = ";".join(_describe_frame(frame) for frame in reversed(frames[:DEPTH_MAX]))
        self._seconds[stack] = self._seconds.get(stack, 0.0) + elapsed_s

    def top_stacks(self) -> tuple[tuple[str, float], ...]:
        """Return the call stacks that took the most time, each with its time in seconds."""
        stacks = sorted([*self._seconds.items()], key=lambda item: -item[1])
        return tuple(stacks[:STACKS_MAX])


def _describe_frame(frame: FrameType) -> str:
    code = frame.f_code
    name = f"{code.co_name} ({os.path.basename(code.co_filename)}:{code.co_firstlineno})"
    text = name[:NAME_CHARACTERS_MAX].replace(";", ",")
    return text.encode("utf-8", "backslashreplace").decode()
