"""Defines what the workers of a loop load in place of a job's functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from map_reduce.execution.step_failures import StepLabel

if TYPE_CHECKING:
    from map_reduce.calls import Retry
    from map_reduce.execution.seeding import Seeder


class LoopFunction:
    """The function of a loop, and how it is called.

    Args:
        label: names it in messages.
        seeder: seeds each call, if the loop has a seed.
        dedupes: whether equal items share a call.
    """

    def __init__(
        self,
        function: Callable[[Any], Any],
        label: StepLabel,
        retry: Retry | None = None,
        seeder: Seeder | None = None,
        *,
        dedupes: bool = False,
    ) -> None:
        self.function = function
        self.label = label
        self.retry = retry
        self.seeder = seeder
        self.dedupes = dedupes

    def find_place(self, number: int, item: Any) -> str:
        """Return the place that decides the random numbers of an item's call."""
        if not self.dedupes:
            return place_of_item(number)
        from map_reduce.execution.pipeline.equal_items import digest_item  # late: as below

        return digest_item(item)

    def __call__(self, step: int, arguments: Any) -> Any:
        """Call the user's function, to replay a call that has failed."""
        return self.function(*arguments)


def place_of_item(number: int) -> str:
    """Return the place that decides an item's random numbers. It has the same in a pipeline."""
    from map_reduce.execution.places import InputPlaces  # late: few loops have a seed

    return InputPlaces().of_record("", number)
