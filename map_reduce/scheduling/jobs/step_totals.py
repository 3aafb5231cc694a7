"""Sums the item counts and time of each pipeline step across tasks and stages."""

from __future__ import annotations

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from map_reduce.messages.tally import OTHER_STEPS, STEPS_MAX, StepFigures

_ORDER = {"read": 0, "step": 1, "other": 2, "write": 3}


_Key = tuple[int, int, str]


class StepTotals:
    """Per-step sums of :class:`StepFigures`. Each step keeps the first name reported for it."""

    def __init__(self) -> None:
        self._totals: dict[_Key, StepFigures] = {}
        # The steps whose name is already stored in the metrics of a committed task.
        self._named: set[_Key] = set()

    def add(self, steps: Iterable[StepFigures]) -> tuple[StepFigures, ...]:
        """Add a task's step metrics to the totals, and return a compact copy to store.

        The copy omits the step names that are already stored with another task.
        """
        kept = []
        for step in steps:
            key = self._change(step, 1)
            kept.append(replace(step, name="") if key in self._named else step)
            if step.name and step.kind != "other":
                self._named.add(key)
        return tuple(kept)

    def subtract(self, steps: Iterable[StepFigures]) -> None:
        """Subtract metrics that :meth:`add` returned earlier."""
        for step in steps:
            key = self._change(step, -1)
            if step.name:
                self._named.discard(key)

    def _change(self, step: StepFigures, sign: int) -> _Key:
        key = _ORDER.get(step.kind, 0), step.number, step.name if step.kind == "other" else ""
        total = self._totals.get(key) or StepFigures(step.kind, step.number, "")
        self._totals[key] = replace(
            total,
            name=total.name or step.name,
            items_in=_add(total.items_in, step.items_in, sign),
            items_out=_add(total.items_out, step.items_out, sign),
            seconds=max(0.0, total.seconds + sign * step.seconds),
        )
        return key

    def shown(self) -> tuple[StepFigures, ...]:
        """Return the sums in pipeline order, limited to as many as fit in a message."""
        totals = (total for _, total in sorted(self._totals.items()))
        rounded = [replace(total, seconds=round(total.seconds, 4)) for total in totals]
        return keep_slowest(rounded, STEPS_MAX)


def _add(total: int | None, count: int | None, sign: int) -> int | None:
    return total if count is None else (total or 0) + sign * count


def keep_slowest(steps: Sequence[StepFigures], count: int) -> tuple[StepFigures, ...]:
    """Return at most ``count`` step metrics, merging the fastest steps into ``OTHER_STEPS``."""
    if len(steps) <= count:
        return tuple(steps)
    named = [step for step in steps if step.name != OTHER_STEPS.name]
    kept = set(sorted(named, key=lambda step: -step.seconds)[: count - 1])
    rest_s = sum(step.seconds for step in steps if step not in kept)
    return (*(step for step in steps if step in kept), replace(OTHER_STEPS, seconds=rest_s))
