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

    Attributes:
        has_version: whether a version stands for its code in the cache.
        marker_tokens: those that a worker had before the first item, so the function can know them.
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
        self.has_version = False
        self.marker_tokens: frozenset[str] | None = None

    def list_key_values(self, number: int, item: Any, place: str = "") -> list[Any]:
        """Return the values whose digest identifies an item's answer, as in a pipeline
        (``execution/calls/previous_outcomes.py``). A ``place`` replaces that of
        :meth:`find_place`."""
        if self.seeder is None:
            return [item]
        if self.has_version:
            return [item, self.seeder.seed]
        return [item, self.seeder.name_call(place or self.find_place(number, item))]

    def find_place(self, number: int, item: Any) -> str:
        """Return the place that decides the random numbers of an item's call."""
        if not self.dedupes:
            return place_of_item(number)
        from map_reduce.execution.pipeline.equal_items import digest_item  # late: as below
        from map_reduce.fingerprints.items import digest_builtin_item

        digest = digest_builtin_item([item])
        return digest_item(item) if digest is None else digest.hex()

    def __call__(self, step: int, arguments: Any) -> Any:
        """Call the user's function, to replay a call that has failed."""
        return self.function(*arguments)


def place_of_item(number: int) -> str:
    """Return the place that decides an item's random numbers. It has the same in a pipeline."""
    from map_reduce.execution.places import InputPlaces  # late: few loops have a seed

    return InputPlaces().of_record("", number)
