"""Selects the items for ``sample``.

The selection is a hash of the seed and each item's seed path
(``client/pipeline/planning/seed_paths.py``), and uses no random number generator. It is therefore
independent of how the items are divided into tasks.
"""

from __future__ import annotations

from collections.abc import Callable

from map_reduce.execution.seeding.placed import Placed
from map_reduce.plan.places import digest_string
from map_reduce.plan.plan import SampleItems

_DIGEST_BYTES = 8


def make_sampler(sample: SampleItems) -> Callable[[Placed], bool]:
    """Return a predicate that decides whether an item belongs to the sample."""
    threshold = sample.fraction * (1 << 8 * _DIGEST_BYTES)

    def is_chosen(item: Placed) -> bool:
        digest = digest_string(f"{sample.seed} {sample.depth} {item.place}", _DIGEST_BYTES)
        return int.from_bytes(digest, "big") < threshold

    return is_chosen
