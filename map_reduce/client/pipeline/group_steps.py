"""Builds ``map_groups`` out of a ``group_by`` step and a ``flat_map`` step."""

from __future__ import annotations

import inspect
from collections.abc import Callable
from typing import Any

from map_reduce.calls import choose_policy
from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.arguments import (
    check_function,
    check_key,
    find_user_line,
    name_call,
)
from map_reduce.client.pipeline.named_columns import OpenSource, as_rows
from map_reduce.client.pipeline.planning.frames import check_frame_format
from map_reduce.errors import FunctionError
from map_reduce.execution.pipeline.group_functions import OnGroupFrames, OnGroups
from map_reduce.plan import plan
from map_reduce.util.schema import UNKNOWN


def map_groups(
    last: steps.Step,
    key: Any,
    function: Any,
    format: plan.FrameFormat | None,
    open_source: OpenSource,
) -> steps.Step:
    """Return the last step of ``map_groups(key, function, format=format)``."""
    if function is None:
        raise FunctionError(
            'map_groups needs a key and a function, as in rows.map_groups("city", function). It '
            "builds the groups itself, so remove any group_by before it, or use flat_map there"
        )
    check_function("map_groups", function, can_be_async=True)
    name = name_call("map_groups", function)
    _check_takes_one_argument(name, function)
    by = check_key("map_groups", key)
    call = OnGroups(function)
    if format is not None:
        check_frame_format(format, "map_groups")
        call = OnGroupFrames(function, format, UNKNOWN)
    # An async function needs a stage of managed calls.
    policy = choose_policy(function, concurrency=None, rate=None, retry=None)
    operation = plan.CallItems(call, policy, "flat_map") if policy else plan.FlatMapItems(call)
    groups = steps.GroupStep(name, find_user_line(), (as_rows(last, by, open_source),), by)
    return steps.ItemStep(name, groups.place, (groups,), operation, is_part=True)


def _check_takes_one_argument(name: str, function: Callable[..., Any]) -> None:
    try:
        # A decorator can supply some arguments of the function that it wraps.
        signature = inspect.signature(function, follow_wrapped=False)
    except (TypeError, ValueError):
        # Some built-in functions have no signature.
        return
    try:
        signature.bind([])
    except TypeError:
        raise FunctionError(
            f"{name}: the function must take one argument, the items of a group, but it takes "
            f'{signature}. Read the key from an item, as in lambda rows: [rows[0]["city"]]'
        ) from None
