"""Rules for the successor list, which holds the next members clockwise, nearest first.

A member is cut off only if all its successors die before the list is refreshed, so the list lets
the ring survive mass failures. Zave's proof (arXiv 1610.01140) pads lists to a fixed length, which
requires length + 1 members from the start. We *truncate* lists instead: a list stops before it
would wrap around to its owner. A ring of three thus has lists of two, and a single member can start
a ring::

    ring of a b c d, length_max 16          ring of a … z, length_max 3
    a: b c d                                a: b c d

A list has at most ``length_max`` entries, in strict clockwise order. It contains its owner only if
the owner is alone, in which case the list is ``(owner,)``.
"""

from __future__ import annotations

from collections.abc import Iterable

from map_reduce.messages.identifiers import Member, in_open_arc


def truncate_successors(
    owner: Member, head: Member, rest: Iterable[Member], length_max: int
) -> tuple[Member, ...]:
    """Build the successor list of ``owner`` from ``head`` and the leading entries of ``rest``.

    The list has at most ``length_max`` entries, and ends before it wraps around to ``owner``.

    ``rest`` is usually the successor list of ``head``. It is truncated at the first entry that is
    out of order, because ``head`` will send a better list once it has one.
    """
    chain = [head]
    last = head.identifier
    end = owner.identifier
    for member in rest:
        identifier = member.identifier
        if len(chain) == length_max or identifier == end or not in_open_arc(end, last, identifier):
            break
        chain.append(member)
        last = identifier
    return tuple(chain)


def covers_whole_ring(owner: Member, head: Member, rest: Iterable[Member]) -> bool:
    """Return whether ``head`` followed by ``rest`` goes clockwise all the way to ``owner``."""
    last = head.identifier
    for member in rest:
        if member.identifier == owner.identifier:
            return True
        if not in_open_arc(owner.identifier, last, member.identifier):
            return False
        last = member.identifier
    return False
