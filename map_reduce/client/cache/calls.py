"""Names the place in the cache for the results of managed calls (``docs/design/calls.md``).

Workers find a result there by the content of its item. So the key depends on the function alone:
not on its limits, on its input, or on other steps.
"""

from __future__ import annotations

from types import FunctionType
from typing import Any, NamedTuple

from map_reduce._version import PYTHON
from map_reduce.cache.store import CacheStore, EntryOwner
from map_reduce.client.cache.code import Fingerprinter
from map_reduce.client.cache.feeds import ENTRY_FORMAT, CachedFeed
from map_reduce.client.cache.last_run import FeedRun, load_last_run, save_run
from map_reduce.fingerprints import Fingerprint, describe_change
from map_reduce.job import Cache
from map_reduce.messages import derive_key


class CachedCalls(NamedTuple):
    """The calls of a stage. ``name`` is that of their step, or "map"."""

    stage: int
    name: str
    fingerprint: Fingerprint
    key: str

    @property
    def _feed(self) -> CachedFeed:
        return CachedFeed(self.stage, 0, self.fingerprint, (), ())

    def describe_change(self, store: CacheStore, job_name: str) -> str:
        """Say why the results of the job's last run are of no use; "" if they are."""
        last = load_last_run(store, job_name, self._feed)
        change = last and describe_change(last.parts, FeedRun.of(self._feed).parts)
        return f"{self.name} differs from its last run: {change}" if change else ""

    def note_run(self, store: CacheStore, job_name: str, job_id: str) -> None:
        """Remember the function, so that the next run can say what has changed."""
        save_run(store, EntryOwner(job_id, job_name), self._feed, FeedRun.of(self._feed))


def describe_calls(
    stage: int, name: str, function: Any, cache: Cache, number: int = 0
) -> CachedCalls:
    """Describe the calls of a function. Raises ConfigError for a missing dependency.

    Args:
        number: that of its label, in a pipeline. Under a version only names count, so this tells
            lambdas, closures and partials apart.
    """
    fingerprint = Fingerprinter(cache).take_functions([function])
    has_own_name = isinstance(function, FunctionType) and "<" not in function.__qualname__
    number = 0 if cache.version is None or has_own_name else number
    key = derive_key("calls", ENTRY_FORMAT, PYTHON, fingerprint.digest, number)
    return CachedCalls(stage, name, fingerprint, key)
