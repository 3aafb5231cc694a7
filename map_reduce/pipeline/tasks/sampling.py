"""Chooses the items of a sample.

The choice depends on the seed and on the place of each item in the input, and not on a generator
of random numbers. So it is the same however the input is divided into tasks.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from map_reduce.execution.progress import RecordPlace
from map_reduce.messages.identifiers import blake2b
from map_reduce.pipeline.plan import SampleItems

_DIGEST_BYTES = 8


def make_sampler(sample: SampleItems, locate: Callable[[], RecordPlace]) -> Callable[[Any], bool]:
    """Return the function that says whether the next item is in the sample."""
    threshold = sample.fraction * (1 << 8 * _DIGEST_BYTES)
    last_place, ordinal = None, 0  # a record can give several items

    def is_chosen(item: Any) -> bool:
        nonlocal last_place, ordinal
        path, _, number = place = locate()
        last_place, ordinal = place, ordinal + 1 if place == last_place else 0
        text = f"{sample.seed} {sample.depth} {number} {ordinal} {path}"
        digest = blake2b(text.encode(errors="surrogatepass"), digest_size=_DIGEST_BYTES).digest()
        return int.from_bytes(digest, "big") < threshold

    return is_chosen
