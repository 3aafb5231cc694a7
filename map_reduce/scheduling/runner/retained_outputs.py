"""Retains a running attempt's partial outputs, in case the job's next master needs them."""

from __future__ import annotations

from map_reduce.messages import MapOutput, get_partial_output_span


class RetainedPartialOutputs:
    """The stored partial outputs of one attempt. Not thread-safe: the owner must hold a lock.

    Args:
        first: the attempt's first record.

    Attributes:
        in_order: the contiguous partial outputs that start at ``first``. Outputs can be stored out
            of order, and are only added here once all earlier ones are present.
    """

    def __init__(self, first: int) -> None:
        self.in_order: list[MapOutput] = []
        self._next = first
        self._early: dict[int, MapOutput] = {}
        # The latest acknowledgement, as (master's epoch, end record). It covers all partial outputs
        # up to that record.
        self._confirmed = 0, 0

    def add(self, piece: MapOutput) -> None:
        self._early[get_partial_output_span(piece).first] = piece
        while (following := self._early.pop(self._next, None)) is not None:
            self.in_order.append(following)
            self._next = get_partial_output_span(following).end

    def list_unacknowledged(self, epoch: int) -> tuple[MapOutput, ...]:
        """Return the partial outputs that the master of this epoch has not acknowledged."""
        return tuple(
            piece
            for piece in self.in_order
            if (epoch, get_partial_output_span(piece).end) > self._confirmed
        )

    def confirm(self, epoch: int, last: MapOutput) -> None:
        """Record that the master of an epoch has received all partial outputs up to ``last``."""
        self._confirmed = max(self._confirmed, (epoch, get_partial_output_span(last).end))
