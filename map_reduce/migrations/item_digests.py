"""Computes the digests under which earlier releases can have cached an item's paid result.

A digest cannot be reversed, so these results cannot be converted in advance. A worker tries the
former digests of each item that has no result, and stores a hit again under the current digest.
"""

from __future__ import annotations

from collections.abc import Container, Iterator, Sequence
from typing import Any

from map_reduce.fingerprints.fingerprint import ITEMS_PART, combine_parts, complete_parts
from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.stage_items import StageDigester
from map_reduce.fingerprints.walk import UNNAMED_MARKER_PART, ContentWalk, Walk
from map_reduce.migrations.decimal_scales import iter_decimal_variants
from map_reduce.migrations.forwarded_items import ForwardedItemDigester
from map_reduce.pickling import markers
from map_reduce.pickling.process_state import PROCESS


class FormerDigester:
    """Lists the former digests of items. The arguments are those of ``CallResultLookup``."""

    def __init__(self, digester: ItemDigester, asker: ItemDigester) -> None:
        self._digester = digester
        self._forwarded = ForwardedItemDigester()
        # Releases up to 0.7.0 cached results under the state that each attempt started with.
        self._of_attempt = ItemDigester(with_code=True) if type(asker) is StageDigester else None

    def list_digests(self, values: Sequence[Any]) -> Iterator[bytes]:
        """Yield the digests that the values can have had, most likely first."""
        yield from map(self._digester.digest, iter_decimal_variants(values))
        if not self._digester.with_code:
            return
        if self._of_attempt is not None:
            yield self._of_attempt.digest(values)
        if PROCESS.from_items:
            yield self._forwarded.digest(values)


def digest_unregistered(
    digester: ItemDigester, values: Sequence[Any], known: Container[str]
) -> bytes | None:
    """Digest values like ``digester``, but treat markers that have no name as ordinary instances.

    The loops of 0.5.0 sent the script's global instances before they were registered as markers.
    Returns None if the values have no unnamed markers, or have one whose token is in ``known``.
    """
    walk = (Walk if digester.with_code else ContentWalk)(is_input=True)
    walk.add_part(ITEMS_PART, list(values))
    parts = complete_parts(walk) if digester.with_code else walk.finish()
    found = walk.unnamed_markers
    if not found or any(
        type(marker) is object or markers.get_token(marker) in known for marker in found
    ):
        return None
    return combine_parts(
        {name: part for name, part in parts.items() if not name.startswith(UNNAMED_MARKER_PART)}
    )
