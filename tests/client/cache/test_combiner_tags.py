"""Jobs share cached map output only if they can read each other's combined values."""

import pytest

from map_reduce import Options, ServerInterface, reducers

# Rounding any partial sum loses the ones.
NUMBERS = [1e16, *[1.0] * 19, -1e16] * 40


def as_pair(position, number):
    return [("key", number)]


def list_types(key, values):
    return {type(value) for value in values}


@pytest.mark.parametrize("order", [1, -1])
def test_sum_as_reducer_and_as_combiner_do_not_share_cached_output(monkeypatch, tmp_path, order):
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    jobs = [(reducers.sum, None, 760.0), (list_types, reducers.sum, {float})]
    with ServerInterface("inline", quiet=True) as server:
        for reduce, combine, expected in jobs[::order]:
            options = Options(cache=True)
            job = server.startup(NUMBERS, as_pair, reduce, combine=combine, options=options)
            assert job.result() == {"key": expected}
