"""Keeps attempts in the script from storing answers under a key that no longer fits them.

A worker has copies of the functions as they were when their key was made. An attempt in the script
calls the originals, and the script can have changed their variables since. What the functions
change by themselves does not count, because they would do the same in a worker.
"""

from __future__ import annotations

from map_reduce.errors import FunctionError
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.pipeline.plan import CallItems
from map_reduce.execution.pipeline.program import PipelineProgram, list_parts
from map_reduce.fingerprints import describe_change, fingerprint_code
from map_reduce.fingerprints.sources import MODULE_PART
from map_reduce.fingerprints.walk import UNKNOWN_PART
from map_reduce.job import Cache
from map_reduce.pickling.job_functions import JobFunctions


def _list_keyed_parts(given: object) -> list[object]:
    """Return what decides the keys, without the state of attempts and the steps with a version."""
    if isinstance(given, LoopFunction):
        return [] if given.has_version else [given.function]
    if not isinstance(given, PipelineProgram):
        return [given]
    return [
        part
        for part in list_parts(given.plan)
        if not (isinstance(part, CallItems) and part.policy.version is not None)
    ]


class StateGuard:
    """Compares the functions at the start of each wait with what the previous wait has left."""

    def __init__(self, functions: JobFunctions) -> None:
        self._functions = [part for given in functions for part in _list_keyed_parts(given)]
        self._parts = self._take_parts()
        self._is_waiting = False  # whether the script has only run attempts since the last check

    def check(self) -> None:
        """Call this before an attempt. Raises FunctionError if the script has made a change."""
        if self._is_waiting:
            return
        if change := describe_change(self._parts, self._take_parts()):
            raise FunctionError(
                f'{change} since this run began. With ServerInterface("inline") its functions see '
                "that change, so the cache would store their answers under the wrong key. Make the "
                "change after the run, or turn the cache off"
            )
        self._is_waiting = True

    def end_wait(self) -> None:
        """Note that the script's own code runs next."""
        if self._is_waiting:
            self._parts = self._take_parts()
            self._is_waiting = False

    def _take_parts(self) -> dict[str, bytes]:
        """Leave out source files, whose edits do not reach loaded code, and what cannot be
        compared: no later run finds the answers of such functions."""
        parts = fingerprint_code({"functions": self._functions}, Cache(), is_inline=True).parts
        return {
            name: part
            for name, part in parts.items()
            if not (UNKNOWN_PART in name or name.startswith(MODULE_PART))
        }
