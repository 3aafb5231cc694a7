"""Guesses the sizes of the sides of a join, to decide which one is stored and measured first."""

from __future__ import annotations

from map_reduce.client.pipeline import steps

ITEM_BYTES = 100
REDUCED_SHARE = 0.1


def sum_input_bytes(last: steps.Step) -> float:
    """Return the size of all data that a step's items are made from."""
    return sum(map(_count_read_bytes, steps.in_running_order(last)))


def guess_bytes(last: steps.Step) -> float:
    """Return the size of a step's items, in the unit of its files. Functions count as neutral."""
    sizes: dict[steps.Step, float] = {}
    for step in steps.in_running_order(last):
        inputs = [sizes[earlier] for earlier in step.inputs]
        match step:
            case steps.ReadStep():
                sizes[step] = _count_read_bytes(step)
            case steps.LimitStep():
                sizes[step] = min(inputs[0], step.count * ITEM_BYTES)
            case steps.ReduceStep() | steps.CountStep():
                sizes[step] = REDUCED_SHARE * inputs[0]
            case steps.JoinStep(how="semi" | "anti"):
                sizes[step] = inputs[0]
            case _:
                sizes[step] = sum(inputs)
    return sizes[last]


def _count_read_bytes(step: steps.Step) -> float:
    sources = step.sources if isinstance(step, steps.ReadStep) else ()
    return sum(source.size_bytes() for source in sources)
