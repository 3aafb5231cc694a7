"""Digests single items, by which the cache finds the answers of their calls."""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from map_reduce.fingerprints.fingerprint import fingerprint_items


class ItemDigester:
    """Gives the digests of :func:`fingerprint_items` for the many items of one run.

    Args:
        with_code: whether the code of the classes in an item counts.
        in_script: whether the items are the script's own, and not copies that a worker has got.

    Attributes:
        tokens: those of the classes, markers and modules in all items so far.
    """

    def __init__(self, *, with_code: bool, in_script: bool = False) -> None:
        self.tokens: set[tuple[str, str]] = set()
        self._with_code = with_code
        self._in_script = in_script

    def digest(self, values: Sequence[Any]) -> bytes:
        """Return the digest of an item and of the other values that decide its answer."""
        fingerprint = fingerprint_items(values, with_code=self._with_code)
        self.tokens.update(fingerprint.tokens)
        return fingerprint.digest
