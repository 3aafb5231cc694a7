"""Finds the user's functions in a plan's operations, so that their calls can be cached by item.

The script and the workers both use this module, so they number the functions in the same way.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from msgspec.structs import replace

from map_reduce.execution.pipeline.frame_functions import OnFrames
from map_reduce.execution.pipeline.group_functions import OnGroups
from map_reduce.execution.pipeline.pair_functions import MapValue
from map_reduce.execution.pipeline.rows import AssignColumns, SelectColumns
from map_reduce.plan import plan

ItemFunction = Callable[..., Any]


class Site(NamedTuple):
    """A place where a step calls one of the user's functions.

    Attributes:
        position: the function's position among those of its step.
        expands: whether the step iterates over each result.
        consumes: whether the step discards the item after the call.
    """

    position: int
    function: ItemFunction
    expands: bool = False
    consumes: bool = True


def replace_functions(
    operation: plan.ItemOperation, visit: Callable[[Site], ItemFunction]
) -> plan.ItemOperation:
    """Return an operation that calls the result of ``visit`` in place of each user function."""
    has_function = isinstance(
        operation, plan.MapItems | plan.FilterItems | plan.FlatMapItems | plan.MapBatches
    )
    if not has_function or isinstance(operation, plan.WriteOperation | plan.FusedBatches):
        return operation
    function: Any = getattr(operation, "function")  # noqa: B009  mypy does not narrow the type
    expands = isinstance(operation, plan.FlatMapItems | plan.MapBatches)

    def wrap(site: Site) -> Any:
        return visit(site) if is_users(site.function) else site.function

    if type(function) in (SelectColumns, AssignColumns):
        sites = (Site(at, source, consumes=False) for at, source in enumerate(function.sources))
        function = replace(function, sources=tuple(map(wrap, sites)))
    elif isinstance(function, MapValue | OnFrames | OnGroups):
        function = replace(function, function=wrap(Site(0, function.function, expands)))
    else:
        function = wrap(Site(0, function, expands, not isinstance(operation, plan.FilterItems)))
    return replace(operation, function=function)


def list_sites(operation: plan.ItemOperation) -> list[Site]:
    """Return the user's functions in an operation."""
    sites = []

    def visit(site: Site) -> ItemFunction:
        sites.append(site)
        return site.function

    replace_functions(operation, visit)
    return sites


def is_users(function: object) -> bool:
    """Return whether a value is a function that can be slow, unlike ``str`` or a column's name."""
    owner = getattr(function, "__objclass__", function)
    module = getattr(owner, "__module__", None)
    package = module.partition(".")[0] if isinstance(module, str) else ""
    if package == "map_reduce":
        # Expressions from the command line and decorated functions contain the user's code.
        return callable(function) and not str(module).startswith(_LIBRARY_MODULES)
    return callable(function) and package not in ("builtins", "operator", "_operator")


_LIBRARY_MODULES = (
    "map_reduce.execution",
    "map_reduce.plan",
    "map_reduce.maps",
    "map_reduce.client",
)
