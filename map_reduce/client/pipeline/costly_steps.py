"""Finds the steps whose results can be worth more than any tuning.

A step is *cheap* if it provably only computes with plain data (``seed_needs.py``), and has neither
recursion nor long loops. To run it again takes about as long as to read its input. All other steps
are *costly*: they can ask a service, or run a model.
"""

from __future__ import annotations

from itertools import combinations, product
from types import CodeType

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.seed_needs import SeedNeeds
from map_reduce.util import bytecode

_LONG_SERIES = frozenset((range, combinations, product))


def find_costly_step(last: steps.Step) -> steps.Step | None:
    """Return the first costly step. That is a read if its items can be objects of the user."""
    ordered = steps.in_running_order(last)
    proofs = SeedNeeds(ordered)

    def is_costly(step: steps.Step) -> bool:
        if step not in proofs.quiet:
            return True
        classes, codes = proofs.harmless[step]
        if not (isinstance(step, steps.ReadStep) or _LONG_SERIES.isdisjoint(classes)):
            return True
        return sum(map(bytecode.count_loops, codes)) > 1 or any(map(_is_recursive, codes))

    return next(filter(is_costly, ordered), None)


def _is_recursive(code: CodeType) -> bool:
    return code.co_name in (*bytecode.global_names(code), *code.co_freevars)
