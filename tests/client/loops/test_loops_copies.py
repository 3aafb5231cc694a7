"""Each call of a loop sees objects in the state that they had when its item was read."""

import itertools
from functools import partial

import pytest

pytestmark = pytest.mark.long


@pytest.mark.parametrize("length", [17, 200])
def test_first_calls_get_separate_copies_of_arguments_and_closure(server, length):
    kept = []

    def append(items):
        items.append(None)
        kept[:] = [len(items)]
        return kept

    results = [*server.map(append, [[]] * length)][:16]
    assert results == [[1]] * 16
    assert len({*map(id, results)}) == 16


def test_executor_map_sees_changes_made_by_input_generator(server):
    settings = {}

    def list_keys():
        for number in range(3):
            settings["level"] = number
            yield "level"

    with server.executor() as pool:
        for function in (settings.get, partial(dict.get, settings), lambda key: settings[key]):
            assert [*pool.map(function, list_keys())] == [0, 1, 2]
        assert [*pool.map(settings.get, list_keys(), itertools.repeat(None))] == [0, 1, 2]
