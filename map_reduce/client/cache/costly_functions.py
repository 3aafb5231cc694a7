"""Finds the steps whose functions can access files, so that the workers search their items."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from map_reduce.analysis.harmless import HarmlessValues
from map_reduce.client.cache.plan_fingerprints import list_functions
from map_reduce.execution.cache.by_item.sites import is_users
from map_reduce.maps import is_ready_made
from map_reduce.plan import plan
from map_reduce.plan.plan import list_parts
from map_reduce.reducers import Reducer


def can_access_files(functions: Iterable[Any]) -> bool:
    """Return False if the functions are built in, or provably just compute with their arguments."""
    own = tuple(
        function
        for function in functions
        if is_users(function)
        and not is_ready_made(function)
        and not isinstance(getattr(function, "__self__", function), Reducer)
    )
    return bool(own) and HarmlessValues(lambda _: None, None).find_reachable(own) is None


def list_costly_steps(pipeline: plan.PipelinePlan) -> frozenset[int]:
    """Return the numbers of the steps that can access files."""
    parts = list_parts(pipeline)
    return frozenset(part.label.number for part in parts if can_access_files(list_functions(part)))
