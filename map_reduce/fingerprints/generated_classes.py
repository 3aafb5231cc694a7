"""Digests items with classes that a package makes as it runs, such as the rows of ``itertuples()``.

Such a class is pickled by value, so a worker can have it without its package. The version of the
package is part of the usual digest only if that worker happens to have imported it. So answers can
be stored under either digest.
"""

from __future__ import annotations

from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.walk import Walk


class GeneratedClassDigester(ItemDigester):
    """Gives the digests of a worker that has imported these packages, or of one that has not."""

    def __init__(self, *, has_imported: bool) -> None:
        super().__init__(with_code=True)
        self._has_imported = has_imported

    def _make_walk(self) -> Walk:
        return _GeneratedClassWalk(self._has_imported)


class _GeneratedClassWalk(Walk):
    def __init__(self, has_imported: bool) -> None:
        super().__init__(is_input=True)
        self._has_imported = has_imported

    def _note_generated_class(self, module: str) -> None:
        if self._has_imported and module.partition(".")[0].isidentifier():
            self.packages.add(module)
