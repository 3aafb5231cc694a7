"""A call of a loop gets its objects as they were when its item was read."""

import itertools
from functools import partial

import pytest

pytestmark = pytest.mark.long


@pytest.mark.parametrize("length", [17, 200])
def test_the_first_calls_share_no_object(server, length):
    kept = []

    def append(items):
        items.append(None)
        kept[:] = [len(items)]
        return kept

    results = [*server.map(append, [[]] * length)][:16]
    assert results == [[1]] * 16
    assert len({*map(id, results)}) == 16


def test_a_generator_can_change_the_function_of_an_executors_map(server):
    settings = {}

    def list_keys():
        for number in range(3):
            settings["level"] = number
            yield "level"

    with server.executor() as pool:
        for function in (settings.get, partial(dict.get, settings), lambda key: settings[key]):
            assert [*pool.map(function, list_keys())] == [0, 1, 2]
        assert [*pool.map(settings.get, list_keys(), itertools.repeat(None))] == [0, 1, 2]
