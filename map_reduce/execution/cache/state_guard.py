"""Prevents inline attempts from caching results under an outdated cache key.

A worker has copies of the functions from the time when their key was computed. An inline attempt
calls the originals, whose variables the script may have changed since then. Changes that the
functions make themselves are ignored, because they would also happen in a worker.
"""

from __future__ import annotations

from map_reduce.errors import FunctionError
from map_reduce.execution.loops.function import LoopFunction
from map_reduce.execution.pipeline.pipeline_program import PipelineProgram
from map_reduce.fingerprints import describe_change, fingerprint_code
from map_reduce.fingerprints.sources import MODULE_PART
from map_reduce.fingerprints.walk import UNKNOWN_PART
from map_reduce.job import Cache
from map_reduce.pickling.job_functions import JobFunctions
from map_reduce.plan.plan import CallItems, list_parts


def _list_cache_key_inputs(given: object) -> list[object]:
    """Return the objects from which a job's cache keys are computed.

    The state of attempts is omitted, and so are steps with an explicit ``version``.
    """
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
    """Detects changes that the script makes to a job's functions while an inline job is paused."""

    def __init__(self, functions: JobFunctions) -> None:
        self._functions = [part for given in functions for part in _list_cache_key_inputs(given)]
        self._parts = self._compute_digests()
        # True if no code of the user's script has run since the last check, except in attempts.
        self._is_waiting = False

    def check(self) -> None:
        """Raise FunctionError if the script has changed the functions. Call before each attempt."""
        if self._is_waiting:
            return
        if change := describe_change(self._parts, self._compute_digests()):
            raise FunctionError(
                f'{change} since this run began. With ServerInterface("inline") its functions see '
                "that change, so the cache would store their results under the wrong key. Make the "
                "change after the run, or turn the cache off"
            )
        self._is_waiting = True

    def end_wait(self) -> None:
        """Take a snapshot of the functions before control returns to the user's script."""
        if self._is_waiting:
            self._parts = self._compute_digests()
            self._is_waiting = False

    def _compute_digests(self) -> dict[str, bytes]:
        """Return the named digests of the functions' code and state.

        Source files are omitted, because editing them does not affect loaded code. Values that
        cannot be compared are omitted too, because no later run finds the cached results of such
        functions.
        """
        parts = fingerprint_code({"functions": self._functions}, Cache(), is_inline=True).parts
        return {
            name: part
            for name, part in parts.items()
            if not (UNKNOWN_PART in name or name.startswith(MODULE_PART))
        }
