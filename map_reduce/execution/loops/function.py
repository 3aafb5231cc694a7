"""Defines the object that a loop's workers load instead of a job's functions."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from map_reduce.plan.labels import StepLabel

if TYPE_CHECKING:
    from map_reduce.calls import Retry
    from map_reduce.execution.seeding.seeders import Seeder


class LoopFunction:
    """A loop's function, together with the settings for calling it.

    Args:
        label: identifies the function in messages.
        seeder: seeds each call, if the loop has a seed.
        dedupes: whether equal items share a call.

    Attributes:
        checks_order: whether results that depend on earlier items are an error. They are not for
            ``Pool`` and the executor, whose calls can share their worker's state on purpose.
        has_version: whether the cache identifies the function by a version instead of by its code.
        marker_tokens: the tokens of the markers that a worker had loaded before the first item,
            which the function can therefore reference (``migrations/item_digests.py``).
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
        self.checks_order = False
        self.has_version = False
        self.marker_tokens: frozenset[str] | None = None

    def list_key_values(self, number: int, item: Any, place: str = "") -> list[Any]:
        """Return the values whose digest identifies an item's call result in the cache.

        They are the same as in a pipeline (``execution/calls/previous_outcomes.py``). If ``place``
        is given, it overrides the seed path from :meth:`find_seed_path`.
        """
        if self.seeder is None:
            return [item]
        if self.has_version:
            return [item, self.seeder.seed]
        return [item, self.seeder.name_call(place or self.find_seed_path(number, item))]

    def find_seed_path(self, number: int, item: Any) -> str:
        """Return the seed path that determines the random numbers of an item's call."""
        if not self.dedupes:
            return seed_path_of_item(number)
        # Imported lazily, because few loops have a seed.
        from map_reduce.execution.pipeline.equal_items import digest_item
        from map_reduce.fingerprints.items import digest_builtin_item

        digest = digest_builtin_item([item])
        return digest_item(item) if digest is None else digest.hex()

    def __call__(self, step: int, arguments: Any) -> Any:
        """Call the user's function, in order to replay a failed call."""
        return self.function(*arguments)


def seed_path_of_item(number: int) -> str:
    """Return the seed path of a loop's item, which is the same as it would be in a pipeline."""
    # Imported lazily, because few loops have a seed.
    from map_reduce.plan.places import InputPlaces

    return InputPlaces().of_record("", number)
