"""Defines the *form* of a plan part: the name and the values that represent it in cache keys."""

from __future__ import annotations

from typing import Any

from msgspec.structs import asdict

from map_reduce.plan import plan

PlanPart = plan.ItemOperation | plan.StageOutput


_NOT_FORM = ("label", "stage", "sides", "sample", "operations", "policy", "untyped")
"""Fields that are excluded from the form that represents a plan part in cache keys.

Labels and stage numbers are excluded, so that a new comment or a step in another branch does not
change the key. ``untyped`` only selects checks. The cache handles the other fields separately.
"""


def get_cache_key_fields(part: PlanPart) -> tuple[str, list[Any]]:
    """Return the name and the field values with which a plan part enters a cache key."""
    fields = asdict(part).items()
    return type(part).__name__, [value for field, value in fields if field not in _NOT_FORM]
