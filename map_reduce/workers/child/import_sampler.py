"""Measures which installed modules a worker imports while it loads a job's functions."""

from __future__ import annotations

import sys
from types import FrameType

from map_reduce.pickling import PROCESS
from map_reduce.pickling.ownership import THIS_LIBRARY


class ImportSampler:
    """Attributes elapsed time to the outermost installed module that is being imported.

    The worker's watcher thread samples the main thread's stack, because user code could notice an
    import hook.

    Attributes:
        seconds: the time of each module's import, including the modules that it imports.
    """

    def __init__(self, now_s: float) -> None:
        self.seconds: dict[str, float] = {}
        self._sampled_s = now_s

    def sample(self, frame: FrameType | None, now_s: float) -> None:
        """Attribute the time since the last sample, given the main thread's innermost frame."""
        elapsed_s = max(0.0, now_s - self._sampled_s)
        self._sampled_s = now_s
        outermost = ""
        while frame is not None:
            if frame.f_code.co_name == "<module>":
                name = frame.f_globals.get("__name__")
                outermost = name if isinstance(name, str) and _is_installed(name) else outermost
            frame = frame.f_back
        if outermost:
            self.seconds[outermost] = self.seconds.get(outermost, 0.0) + elapsed_s


def _is_installed(name: str) -> bool:
    package = name.partition(".")[0]
    is_other = package in sys.stdlib_module_names or package in ("__main__", THIS_LIBRARY)
    return name in sys.modules and not is_other and package not in PROCESS.files
