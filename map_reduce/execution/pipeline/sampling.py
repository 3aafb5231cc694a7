"""Selects the items for ``sample``.

The selection is a hash of the seed and each item's seed path
(``client/pipeline/planning/seed_paths.py``), and uses no random number generator. It is therefore
independent of how the items are divided into tasks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.execution.pipeline.plan import SampleItems
from map_reduce.execution.placed import Placed
from map_reduce.execution.places import digest_string
from map_reduce.execution.tracking.progress import RecordSource

_DIGEST_BYTES = 8


def make_sampler(sample: SampleItems, locate: Callable[[], RecordSource]) -> Callable[[Any], bool]:
    """Return a predicate that decides whether an item belongs to the sample."""
    threshold = sample.fraction * (1 << 8 * _DIGEST_BYTES)
    last_record = None
    ordinal = 0

    def find_seed_path() -> str:
        """Compute the current item's seed path. Plans from earlier releases do not supply it."""
        nonlocal last_record, ordinal
        path, _, number = record = locate()
        ordinal = ordinal + 1 if record == last_record else 0
        last_record = record
        return f"{number} {ordinal} {path}"

    def is_chosen(item: Any) -> bool:
        place = item.place if type(item) is Placed else find_seed_path()
        digest = digest_string(f"{sample.seed} {sample.depth} {place}", _DIGEST_BYTES)
        return int.from_bytes(digest, "big") < threshold

    return is_chosen
