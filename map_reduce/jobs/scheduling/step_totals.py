"""Adds up the items and the time of each step of a pipeline, over tasks and stages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from map_reduce.messages.tally import OTHER_STEPS, STEPS_MAX, StepFigures

_ORDER = {"read": 0, "step": 1, "other": 2, "write": 3}


class StepTotals:
    """The sums of some :class:`StepFigures`, one for each step."""

    def __init__(self) -> None:
        self._totals: dict[tuple[int, int, str], StepFigures] = {}

    def add(self, steps: Iterable[StepFigures], sign: int = 1) -> tuple[StepFigures, ...]:
        """Add figures, or with the sign -1 subtract them. Returns them with shared texts."""
        shared = []
        for step in steps:
            key = _ORDER.get(step.kind, 0), step.number, step.name
            total = self._totals.get(key) or StepFigures(step.kind, step.number, step.name)
            self._totals[key] = replace(
                total,
                items_in=_add(total.items_in, step.items_in, sign),
                items_out=_add(total.items_out, step.items_out, sign),
                seconds=max(0.0, total.seconds + sign * step.seconds),
            )
            shared.append(replace(step, kind=total.kind, name=total.name))
        return tuple(shared)

    def shown(self) -> tuple[StepFigures, ...]:
        """The sums in the order of the pipeline, and few enough for a message."""
        totals = (total for _, total in sorted(self._totals.items()))
        rounded = [replace(total, seconds=round(total.seconds, 4)) for total in totals]
        return keep_slowest(rounded, STEPS_MAX)


def _add(total: int | None, count: int | None, sign: int) -> int | None:
    return total if count is None else (total or 0) + sign * count


def keep_slowest(steps: Sequence[StepFigures], count: int) -> tuple[StepFigures, ...]:
    """Return at most ``count`` figures. If there are more, the quickest become ``OTHER_STEPS``."""
    if len(steps) <= count:
        return tuple(steps)
    named = [step for step in steps if step.name != OTHER_STEPS.name]
    kept = set(sorted(named, key=lambda step: -step.seconds)[: count - 1])
    rest_s = sum(step.seconds for step in steps if step not in kept)
    return (*(step for step in steps if step in kept), replace(OTHER_STEPS, seconds=rest_s))
