"""Assertions and per-test filters for the warnings that many tests cause.

Use a filter only if the warning depends on generated data or on the order of the tests.
"""

import pytest

from map_reduce.errors import MapReduceWarning

# Tests share a cache, so these warnings depend on which tests have already run.
may_start_over = pytest.mark.filterwarnings("ignore:.* starts over. the cache has results")
may_change_limits = pytest.mark.filterwarnings("ignore:.* cannot use the results of an earlier run")

# This warning depends on generated data.
may_skip_records = pytest.mark.filterwarnings("ignore:.* skipped, as on_bad_record allows")


def warns_of_skipped(amount: str) -> pytest.WarningsRecorder:
    """Expect a warning that a job skipped ``amount``, such as "2 bad records" or "1 key"."""
    return pytest.warns(MapReduceWarning, match=rf"\b{amount} (was|were) skipped, as on_bad_record")
