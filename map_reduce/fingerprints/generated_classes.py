"""Digests items whose classes a package generates at run time, such as ``itertuples()`` rows.

Such a class is pickled by value, so a worker can use it without importing its package. The normal
digest includes the package's version only if the worker happens to have imported the package. So
call results can be cached under either of two digests.
"""

from __future__ import annotations

from map_reduce.fingerprints.items import ItemDigester
from map_reduce.fingerprints.walk import Walk


class GeneratedClassDigester(ItemDigester):
    """Digests items whose classes a package has generated at run time.

    ``has_imported`` selects the digest of a worker that has, or has not, imported the package.
    """

    def __init__(self, *, has_imported: bool) -> None:
        super().__init__(with_code=True)
        self._has_imported = has_imported

    def _make_walk(self) -> Walk:
        return _GeneratedClassWalk(self._has_imported)


class _GeneratedClassWalk(Walk):
    def __init__(self, has_imported: bool) -> None:
        super().__init__(is_input=True)
        self._has_imported = has_imported

    def _record_generated_class(self, module: str) -> None:
        if self._has_imported and module.partition(".")[0].isidentifier():
            self.packages.add(module)
