"""Derives seed paths from the contents of items whose positions depend on the cluster.

Equal items need different seed paths. So if there can be any, the items are numbered, grouped by
their digests, and sorted back into their order. Which of the equal items gets which path can vary,
but they are interchangeable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from map_reduce.execution.seeding.placed import Placed
from map_reduce.fingerprints import combine_parts, fingerprint_items
from map_reduce.fingerprints.items import digest_builtin_item
from map_reduce.fingerprints.walk import UNKNOWN_PART


def _digest_item(item: Any) -> str:
    if (digest := digest_builtin_item([item])) is not None:
        return digest.hex()
    # Omit the code of the item's classes, so that editing a method does not change a sample.
    parts = fingerprint_items([item], with_code=False).parts
    # An unknown part, such as a marker without a name, gets a random digest for the cache.
    known = {name: part for name, part in parts.items() if UNKNOWN_PART not in name}
    return combine_parts(known).hex()


def place_unique_item(item: Any) -> Placed:
    """Attach a seed path to an item that differs from all other items."""
    return Placed(f"{_digest_item(item)} 0", item)


def digest_contents(numbered: tuple[int, Any]) -> str:
    """Return the digest of the item in a (position, item) pair."""
    return _digest_item(numbered[1])


def place_copies(group: tuple[str, Iterable[tuple[int, Any]]]) -> Iterator[Placed]:
    """Attach a different seed path to each of several equal items.

    Each path starts with the item's position, by which it sorts. A pair of the position and the
    item would appear in error messages and bad records.
    """
    digest, copies = group
    for number, (position, item) in enumerate(copies):
        yield Placed(f"{position:016x} {digest} {number}", item)


def remove_position(placed: Placed) -> Placed:
    """Remove the position that :func:`place_copies` has put before a seed path."""
    return Placed(placed.place.partition(" ")[2], placed.item)
