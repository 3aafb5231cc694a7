"""Derives seed paths from the contents of items whose positions depend on the cluster.

The items are numbered, grouped by their digests, and sorted back into their order. Equal items get
different seed paths. Which of them gets which path can vary, but they are interchangeable.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from map_reduce.execution.placed import Placed
from map_reduce.fingerprints.items import ItemDigester


def digest_contents(numbered: tuple[int, Any]) -> str:
    """Return the digest of the item in a (position, item) pair, without the code of its classes."""
    return ItemDigester(with_code=False).digest([numbered[1]]).hex()


def place_copies(group: tuple[str, Iterable[tuple[int, Any]]]) -> Iterator[tuple[int, Placed]]:
    """Attach a different seed path to each of several equal items, and keep their positions."""
    digest, copies = group
    for number, (position, item) in enumerate(copies):
        yield position, Placed(f"{digest} {number}", item)
