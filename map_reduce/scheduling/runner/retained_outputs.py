"""Keeps the pieces of a running attempt, since a next master can need them again."""

from __future__ import annotations

from map_reduce.messages import MapOutput, get_piece_span


class KeptPieces:
    """The stored pieces of one attempt. Not thread-safe: its owner holds a lock.

    Args:
        first: the attempt's first record.

    Attributes:
        in_order: those that follow one another from that record on. A piece can be stored before
            an earlier one.
    """

    def __init__(self, first: int) -> None:
        self.in_order: list[MapOutput] = []
        self._next = first
        self._early: dict[int, MapOutput] = {}
        self._confirmed = 0, 0  # an epoch, and the record before which its master has all pieces

    def add(self, piece: MapOutput) -> None:
        self._early[get_piece_span(piece).first] = piece
        while (following := self._early.pop(self._next, None)) is not None:
            self.in_order.append(following)
            self._next = get_piece_span(following).end

    def unconfirmed(self, epoch: int) -> tuple[MapOutput, ...]:
        """Return the pieces that the master of this epoch is not known to have."""
        return tuple(
            piece for piece in self.in_order if (epoch, get_piece_span(piece).end) > self._confirmed
        )

    def confirm(self, epoch: int, last: MapOutput) -> None:
        """Note that the master of an epoch has all pieces up to this one."""
        self._confirmed = max(self._confirmed, (epoch, get_piece_span(last).end))
