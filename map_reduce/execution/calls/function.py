"""Defines the stand-in for a user's function whose calls the library manages."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any

from map_reduce.calls import Retry

if TYPE_CHECKING:
    from map_reduce.execution.seeding import Seeder


class ManagedFunction:
    """Takes the place of the user's function at the beginning of a task's map function.

    The real calls run ahead of the map loop, one for each record of the split. When the loop
    reaches a record, this returns the result of its call or raises its error. So everything that
    follows sees a sequential run.

    Args:
        spreads: whether each record is a tuple of the function's arguments.
        per_item: whether each record is a batch, with one result for each of its items.
        seeder: seeds the calls, if the job has a seed.
    """

    def __init__(
        self,
        function: Callable[..., Any],
        retry: Retry | None,
        *,
        spreads: bool = False,
        per_item: bool = False,
        seeder: Seeder | None = None,
    ) -> None:
        self.function = function
        self.retry = retry
        self.spreads = spreads
        self.per_item = per_item
        self.seeder = seeder
        self.take_result: Callable[[], Any] | None = None  # set while an attempt runs

    def __call__(self, record: Any) -> Any:
        assert self.take_result is not None, "its stage has no limits for calls"
        return self.take_result()
