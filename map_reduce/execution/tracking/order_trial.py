"""Calls a function for the same items in two orders, and compares the results.

This runs in a paused copy of the worker (``order_check.py``). Each run is a confined fork of that
copy, so all runs start from the state that the worker had before it processed the items.

A difference is a proof only if nothing but the order can have caused it. So the runs are repeated
with other seeds and other addresses, while a profiler watches for clocks.
"""

from __future__ import annotations

import io
import logging
import os
import pickle
import random
import sys
from collections.abc import Callable, Collection, Sequence
from functools import partial
from types import FrameType
from typing import Any, NamedTuple

from map_reduce.counters import origin
from map_reduce.execution.tracking.result_outlines import Outline, find_difference
from map_reduce.pickling import PROCESS, generators
from map_reduce.pickling.ownership import THIS_LIBRARY
from map_reduce.system.confined_copy import run_confined

PASSES = 4
"""Number of calls for each item in a trial that finds no difference."""

_TIMERS = ("time", "monotonic", "perf_counter", "process_time", "thread_time", "clock_gettime")
_CLOCKS = frozenset(
    (*_TIMERS, *(f"{name}_ns" for name in _TIMERS), "now", "utcnow", "today", "strftime", "ctime")
)


class Trial(NamedTuple):
    """The experiment for one function.

    Attributes:
        call: calls the function with an item's arguments, and returns the outline of the result.
        root: an object that refers to everything that the function uses.
        seeded: the ids of the random generators that are state. Draws from others are a doubt.
    """

    call: Callable[..., Outline]
    root: object
    seeded: Collection[int]

    def find_proof(self, items: list[bytes], has_memo: bool, cpu_s_max: float) -> int | None:
        """Return the index of an item whose result depends on the order, or None.

        Args:
            items: the pickled arguments of each call.
            has_memo: as in :func:`find_difference`.
            cpu_s_max: the limit for each run.

        Raises:
            NoResultError: the function cannot run in a confined process.
        """

        def run(method: Callable[..., Any], *arguments: Any) -> Any:
            return run_confined(partial(method, items, *arguments), cpu_s_max)

        forward = [*range(len(items))]
        # Repeated items reveal a set of seen keys, even if these items have no duplicates. A third
        # call distinguishes a count from a flag.
        other = forward[::-1] + forward + forward
        first, second = run(self._run, forward), run(self._run, other)
        pairs = [(first[index], outline) for index, outline in zip(other, second, strict=True)]
        if (found := find_difference(pairs, has_memo=has_memo)) is None:
            return None
        repeated = run(self._run_watched, other, 1)
        if repeated[0] != second or run(self._run_watched, other, 2) != repeated:
            return None
        return other[found] if run(self._run_watched, forward, 3)[0] == first else None

    def _run(self, items: list[bytes], order: Sequence[int]) -> list[Outline]:
        # A log record would read the clock, and its handler would end the run.
        logging.disable(sys.maxsize)
        sys.stdout = sys.stderr = io.StringIO()
        # All arguments stay alive, because a memo can use their ids as keys.
        calls = [pickle.loads(items[index]) for index in order]
        return [self.call(*arguments) for arguments in calls]

    def _run_watched(
        self, items: list[bytes], order: Sequence[int], seed: int
    ) -> tuple[list[Outline], list[bytes | None]]:
        """Like :meth:`_run`, but also return the final states of the generators that were used.

        These states depend on ``seed``, unless each call seeds the generator before it draws.
        """
        found = generators.find_generators(self.root)
        found += generators.list_global_generators().values()
        unseeded = [generator for generator in found if id(generator) not in self.seeded]
        for generator in unseeded:
            generators.set_seed(generator, seed)
        before = [*map(generators.get_state, unseeded)]
        torch_states = _read_torch_states()
        # Move later objects to other addresses, on which their hashes and reprs depend.
        padding = [bytes(size) for size in range(512) for _ in range(seed)]
        sys.setprofile(partial(_exit_on_hidden_input, {*map(id, found)}))
        outlines = self._run(items, order)
        sys.setprofile(None)
        del padding
        if _read_torch_states() != torch_states:
            os._exit(1)
        after = zip(map(generators.get_state, unseeded), before, strict=True)
        return outlines, [None if state == old else state for state, old in after]


def _exit_on_hidden_input(known: set[int], frame: FrameType, event: str, called: Any) -> None:
    """End the run if it reads a clock, an unknown random generator or an item's origin."""
    if event == "c_call":
        owner = getattr(called, "__self__", None)
        is_unknown_generator = issubclass(type(owner), random.Random) and id(owner) not in known
        if is_unknown_generator or getattr(called, "__name__", "") in _CLOCKS:
            os._exit(1)
    elif event == "call" and frame.f_code is origin.__code__:
        caller = (frame.f_back or frame).f_globals.get("__name__", "")
        if not caller.startswith(f"{THIS_LIBRARY}."):
            os._exit(1)


def _read_torch_states() -> list[Any]:
    if (torch := sys.modules.get("torch")) is None:
        return []
    own = [one for one in PROCESS.new_generators if isinstance(one, torch.Generator)]
    return [generator.get_state().tolist() for generator in (torch.default_generator, *own)]
