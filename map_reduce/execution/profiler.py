"""Measures the time that is spent in user code, by sampling.

For a profile, the watcher thread samples the main thread a hundred times a second. It adds the time
since its last sample to the functions that run then, callers before callees. This does not slow
down the attempt's loops.
"""

from __future__ import annotations

import os
from types import FrameType

from map_reduce.messages.tally import STACKS_MAX
from map_reduce.util.environment import PACKAGE_FOLDER

SAMPLE_INTERVAL_S = 0.05
_WORKER_FOLDERS = tuple(
    os.path.join(PACKAGE_FOLDER, name, "") for name in ("execution", "pipeline", "workers")
)
_STANDARD_LIBRARY = os.path.join(os.path.dirname(os.__file__), "")
_SITE_PACKAGES = tuple(
    os.path.join(_STANDARD_LIBRARY, f"{prefix}-packages", "") for prefix in ("site", "dist")
)

PROFILE_INTERVAL_S = 0.01

DEPTH_MAX = 50

NAME_CHARACTERS_MAX = 100


def running_user_frames(frame: FrameType | None) -> list[FrameType]:
    """The frames from a thread's innermost one to the user's function that this library calls.
    Empty if the thread is not in user code."""
    frames = []
    while frame is not None and not frame.f_code.co_filename.startswith(_WORKER_FOLDERS):
        frames.append(frame)
        frame = frame.f_back
    if not frames or frame is None:
        return []
    path = frames[-1].f_code.co_filename
    library = path.startswith((_STANDARD_LIBRARY, "<frozen ")) and not path.startswith(
        _SITE_PACKAGES
    )
    return [] if library else frames


class UserTimeSampler:
    """The time in user code of one attempt. One thread samples, and others can read at any time.

    Args:
        start_s: the current time of any clock that never runs backwards.
        profile: adds up the time of each function, if given.
    """

    def __init__(self, start_s: float, profile: Profile | None = None) -> None:
        self.profile = profile
        self.watched_s = 0.0
        self.in_user_code_s = 0.0
        self._sampled_s = start_s

    def sample(self, frame: FrameType | None, now_s: float) -> None:
        """Add the time since the last sample. ``frame``: the watched thread's innermost one."""
        elapsed_s = now_s - self._sampled_s
        self._sampled_s = now_s
        self.watched_s += elapsed_s
        if frames := running_user_frames(frame):
            self.in_user_code_s += elapsed_s
            if self.profile is not None:
                self.profile.add(frames, elapsed_s)


class Profile:
    """The profile of one attempt."""

    def __init__(self) -> None:
        self._seconds: dict[str, float] = {}

    def add(self, frames: list[FrameType], elapsed_s: float) -> None:
        """Add time to these frames, the innermost first."""
        stack = ";".join(_describe_frame(frame) for frame in reversed(frames[:DEPTH_MAX]))
        self._seconds[stack] = self._seconds.get(stack, 0.0) + elapsed_s

    def begin(self) -> None:
        """Drop the time so far, in which the functions' modules were imported."""
        self._seconds = {}

    def top_stacks(self) -> tuple[tuple[str, float], ...]:
        """The stacks with the most time."""
        stacks = sorted([*self._seconds.items()], key=lambda item: -item[1])
        return tuple(stacks[:STACKS_MAX])


def _describe_frame(frame: FrameType) -> str:
    code = frame.f_code
    name = f"{code.co_name} ({os.path.basename(code.co_filename)}:{code.co_firstlineno})"
    text = name[:NAME_CHARACTERS_MAX].replace(";", ",")
    return text.encode("utf-8", "backslashreplace").decode()
