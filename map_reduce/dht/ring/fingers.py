"""The finger table: shortcuts across large rings (Stoica et al., SIGCOMM 2001, section 4.3).

Finger i of member n is the owner of the *start* n + 2**i, for i from 0 to 159. With N members, only
about log2 N of these owners are distinct. A refresh round therefore looks up the first start beyond
the successor list, and then continues with the first start beyond the owner that it found. A full
round costs about log2(N / list length) lookups, or none if the list covers the whole ring.

Fingers only shorten lookups. A wrong finger costs a detour, but does not affect the result.
"""

from __future__ import annotations

from map_reduce.messages.identifiers import RING_BITS, RING_SIZE, Identifier, Member, distance


class FingerTable:
    """A member's distinct fingers, and its progress in refreshing them."""

    def __init__(self, me: Member) -> None:
        self._here = me.identifier
        # Maps an exponent to the owner of the position ``2**exponent`` after this member. A member
        # that owns several such positions is stored only under the lowest exponent.
        self._owners: dict[int, Member] = {}
        # The clockwise distance from this member that the current refresh round has covered.
        self._reached = 0

    def members(self) -> tuple[Member, ...]:
        return tuple(self._owners.values())

    def next_start(self, covered: Identifier) -> Identifier | None:
        """Return the next finger start to look up, or None at the end of a refresh round.

        ``covered`` identifies the last entry of the successor list. Starts up to it need no finger.
        """
        behind_list = distance(self._here, covered)
        self._reached = max(self._reached, behind_list)
        for exponent in [i for i in self._owners if i < behind_list.bit_length()]:
            del self._owners[exponent]
        exponent = self._reached.bit_length()
        # ``2**exponent`` is the first power of two above the distance that is already covered.
        if self._reached == 0 or exponent >= RING_BITS:
            self._reached = 0
            return None
        return Identifier((self._here + (1 << exponent)) % RING_SIZE)

    def record_owner(self, start: Identifier, owner: Member) -> None:
        """Record the owner of a finger start that :meth:`next_start` returned."""
        exponent = distance(self._here, start).bit_length() - 1
        self._owners[exponent] = owner
        reached = distance(self._here, owner.identifier)
        # The round is complete if the lookup has wrapped around to this member or past it.
        if reached < (1 << exponent):
            self._owners = {i: finger for i, finger in self._owners.items() if i < exponent}
            self._reached = RING_SIZE - 1
            return
        for skipped in range(exponent + 1, min(reached.bit_length(), RING_BITS)):
            self._owners.pop(skipped, None)
        self._reached = reached

    def skip(self, start: Identifier) -> None:
        """Move on to the next finger start after the lookup of ``start`` has failed."""
        self._reached = max(self._reached, distance(self._here, start))

    def clear(self) -> None:
        self._owners.clear()

    def forget(self, member: Member) -> None:
        self._owners = {i: owner for i, owner in self._owners.items() if owner != member}
