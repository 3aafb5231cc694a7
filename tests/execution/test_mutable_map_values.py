"""Reduce sees the mutations that map makes to a value after emitting it."""

from __future__ import annotations

import pytest
from execution_runs import attempt, items_split, patch_everywhere, reduce_work, results_of
from test_spilling import Tight

from map_reduce import reducers
from map_reduce.execution.shuffle.values_in_use import find_indices_containing, objects_in_use
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import Failed, MapWork

SESSIONS = 3000


def mapped_and_reduced(tmp_path, functions, gauge=None):
    work = MapWork(items_split([SESSIONS]), 1)
    outcome, path = attempt(work, functions, tmp_path / "output", gauge=gauge)
    if isinstance(outcome, Failed):
        return outcome.failure.message
    assert bool(outcome.counts.spilled_bytes) == (gauge is not None)
    work, local = reduce_work([(path, outcome.sizes)], 0, 1)
    return dict(results_of(*attempt(work, functions, tmp_path / "reduced", local)))


@pytest.mark.parametrize("spills", [False, True])
@pytest.mark.parametrize("sorts", [False, True])
@pytest.mark.parametrize("key", [int, str, lambda number: (number, None)], ids=["int", "str", "2"])
@pytest.mark.sampled
def test_reduce_sees_items_added_to_list_after_yield(tmp_path, key, sorts, spills):
    def sessions(index, count):
        for number in range(count):
            yield key(number), (pages := [])
            pages += ["/", "/cart"]

    functions = LoadedFunctions(sessions, lambda key, lists: lists, None, sorts)
    results = mapped_and_reduced(tmp_path, functions, Tight(1) if spills else None)
    assert results == {key(number): [["/", "/cart"]] for number in range(SESSIONS)}


def test_combiner_waits_until_yielded_list_is_filled(tmp_path, monkeypatch):
    patch_everywhere(monkeypatch, PAIRS_PER_SWEEP=100, CHUNK_PAIRS_MAX=100)

    def sessions(index, count):
        for number in range(count):
            yield "all", (pages := [])
            pages.append(number)

    def joined(key, lists):
        return [page for pages in lists for page in pages]

    results = mapped_and_reduced(tmp_path, LoadedFunctions(sessions, joined, joined))
    assert results == {"all": list(range(SESSIONS))}


def test_early_combiner_waits_until_yielded_list_is_filled(tmp_path, monkeypatch):
    patch_everywhere(monkeypatch, EARLY_PAIRS_MIN=20, EARLY_PAIRS_PER_KEY=0, CHUNK_PAIRS_MAX=20)

    def sessions(index, count):
        for number in range(count):
            yield "all", (pages := [])
            pages.append(count if number == 19 else 0)

    functions = LoadedFunctions(sessions, reducers.max, reducers.max.combine)
    assert mapped_and_reduced(tmp_path, functions) == {"all": [SESSIONS]}


@pytest.mark.parametrize("changes", [False, True])
def test_shared_object_is_spilled_and_later_mutation_is_reported(tmp_path, changes):
    def rows(index, count):
        header = {"rows": 0}
        for number in range(count):
            yield "all", (number, header)
        header["rows"] += changes

    functions = LoadedFunctions(rows, lambda key, values: len(values), None)
    results = mapped_and_reduced(tmp_path, functions, Tight(1))
    if changes:
        assert "map changed this object" in results
        assert "{'rows': 1}" in results
    else:
        assert results == {"all": SESSIONS}


@pytest.mark.parametrize("key", [7, "seven"])
def test_list_emitted_twice_stays_one_object_in_reduce(tmp_path, key):
    def twice(index, count):
        return [(key, row := [1, 2]), (key, row), (key, [1, 2])]

    functions = LoadedFunctions(twice, lambda key, rows: len(set(map(id, rows))), None)
    assert mapped_and_reduced(tmp_path, functions) == {key: 2}


def test_only_externally_referenced_values_count_as_in_use():
    held, shared, cycle = [], [], []
    cycle.append(cycle)
    wrapper = ("held, too", [])
    values = [1, [shared], {"deep": (held,)}, shared, cycle, wrapper, (1, 2), [wrapper[1]]]
    del shared, cycle
    assert find_indices_containing(objects_in_use(values), values) == [2, 5, 7]
