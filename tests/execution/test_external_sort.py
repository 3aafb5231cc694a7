"""The external merge sort sorts all pairs in one pass, for any input order."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import closing
from typing import Any, NamedTuple

import pytest
from execution_runs import attempt, folder, items_split, reduce_work, results_of
from gauges import UnboundedGauge
from hypothesis import given
from hypothesis import strategies as st
from test_spilling import Tight

from map_reduce.execution.reduce import external_sort
from map_reduce.execution.reduce.external_sort import SortedRuns, group_merged_blocks
from map_reduce.execution.shuffle.disk_list import DiskListValues
from map_reduce.execution.shuffle.memory import SpillGauge
from map_reduce.execution.shuffle.segments import encode_segment
from map_reduce.execution.shuffle.value_file import ValueFile
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import Failed, MapWork, Outcome, ReduceOutput


@pytest.fixture(autouse=True, scope="module")
def few_runs_at_a_time() -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(external_sort, "FAN_IN", 3)
        yield


numbers = st.one_of(st.integers(0, 30), st.sampled_from([True, False, 1.0, 7.0, -0.0, 0.5]))
texts = st.text("ab", max_size=4)
tuples = st.tuples(st.integers(0, 3), texts)


@pytest.mark.long
@given(
    st.one_of(*(st.lists(st.lists(keys, min_size=1, max_size=30)) for keys in (numbers, texts))),
    st.integers(1, 4),
)
def test_merging_sorted_runs_equals_sorting_all_pairs(runs: list[list[Any]], every: int) -> None:
    expected: dict[Any, list[Any]] = {}
    with folder() as here, closing(SortedRuns(here / "runs")) as sorted_runs:
        for number, keys in enumerate(runs):
            pairs = sorted(((key, (number, at)) for at, key in enumerate(keys)), key=first)
            assert sorted_runs.take([key for key, _ in pairs])
            sorted_runs.add(iter([([k for k, _ in pairs], [v for _, v in pairs])]), len(pairs))
            sorted_runs.settle()
            for key, value in pairs:
                expected.setdefault(key, []).append(value)
        assert len(list(here.iterdir())) <= 6
        merged = sorted_runs.iter_merged_pairs()
        got = [
            (key, list(values))
            for keys, lists, _ in group_merged_blocks(merged, Tight(every), ValueFile(here))
            for key, values in zip(keys, lists, strict=True)
        ]
        held = sorted_runs.held_bytes
        assert sum(read for _, read in sorted_runs.iter_merged_pairs()) <= held
    assert repr(got) == repr(sorted(expected.items(), key=first))


def first(pair: tuple[Any, Any]) -> Any:
    return pair[0]


class Reduced(NamedTuple):
    outcome: Outcome
    results: list[tuple[Any, Any]]
    given_bytes: int


def reduced(
    splits: list[list[tuple[Any, Any]]], reduce: Any, gauge: SpillGauge, size: int = 4
) -> Reduced:
    """Run a sorting reduce task on map outputs with ``size`` distinct keys per segment."""
    functions = LoadedFunctions(lambda *given: [], reduce, None, sorts=True)
    with folder() as here:
        mapped = []
        for number, pairs in enumerate(splits):
            data = b""
            for at in range(0, len(pairs), size):
                keys, values = map(list, zip(*pairs[at : at + size], strict=True))
                data += encode_segment(0, keys, [1] * len(keys), values)
            (path := here / f"m{number}").write_bytes(data)
            mapped.append((path, (len(data),)))
        work, local = reduce_work(mapped, 0, 1)
        outcome, path_made = attempt(work, functions, here / "r", local, gauge=gauge)
        results = results_of(outcome, path_made) if isinstance(outcome, ReduceOutput) else []
        (here / "r").unlink(missing_ok=True)
        assert len([*here.iterdir()]) == len(mapped), "something is left behind"
        return Reduced(outcome, results, sum(length for _, (length,) in mapped))


def kept(key: Any, values: Any) -> Any:
    return list(values)


ORDERS = {
    "rising": lambda n: n,
    "falling": lambda n: 9999 - n,
    "two rising": lambda n: n // 2 + 5000 * (n % 2),
    "anyhow": lambda n: n * 7919 % 10007,
}


@pytest.mark.long
@pytest.mark.parametrize("times", [1, 3])
@pytest.mark.parametrize("order", ORDERS)
def test_pairs_are_spilled_about_once_for_any_key_order(order: str, times: int) -> None:
    keys = [f"{ORDERS[order](n):06}" for n in range(4000)]
    parts = [keys[at : at + 400] for at in range(0, 4000, 400)]
    splits = [
        [(key, f"{key} {n} {'-' * 99}") for key in part] for part in parts for n in range(times)
    ]
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(external_sort, "FAN_IN", 16)
        got = reduced(splits, kept, Tight(5), size=100 * times)
    expected = [(key, [f"{key} {n} {'-' * 99}" for n in range(times)]) for key in sorted(keys)]
    assert got.results == expected
    assert isinstance(got.outcome, ReduceOutput)
    assert 0 < got.outcome.counts.spilled_bytes < 1.5 * got.given_bytes


plain = st.dictionaries(st.one_of(texts, texts, texts), st.integers(), max_size=12)
any_keys = st.one_of(plain, st.dictionaries(st.one_of(texts, st.none()), st.integers()))


@pytest.mark.long
@given(st.lists(any_keys, min_size=1, max_size=12), st.integers(1, 4))
def test_keys_of_another_type_do_not_change_the_merged_results(
    splits: list[dict[Any, int]], every: int
) -> None:
    given = [list(split.items()) for split in splits]
    expected = reduced(given, kept, UnboundedGauge())
    got = reduced(given, kept, Tight(every))
    assert got.results == expected.results
    assert isinstance(got.outcome, ReduceOutput)


def test_incomparable_keys_in_different_runs_fail_the_task() -> None:
    for one, other in (("a", 1), ((1, "a"), ("a", 1)), ((1, 2), (1, "a"))):
        splits = [[(one, 1)], [((one, 0) if type(one) is tuple else one + "b", 2)], [(other, 3)]]
        for gauge in (Tight(1), Tight(2), UnboundedGauge()):
            outcome = reduced(splits, kept, gauge).outcome
            assert isinstance(outcome, Failed)
            assert "cannot be sorted" in outcome.failure.message


def test_key_present_in_all_runs_gets_disk_backed_values() -> None:
    kinds = set()

    def noted(key: str, values: Any) -> Any:
        kinds.add((key, type(values)))
        return list(values)

    splits = [[(f"a{n:03}", n), (f"b{n:03}", n), ("c", n), (f"d{n:03}", n)] for n in range(200)]
    got = reduced(splits, noted, Tight(7))
    assert dict(got.results)["c"] == [*range(200)]
    assert [key for key, _ in got.results] == sorted(key for key, _ in got.results)
    assert len(got.results) == 601
    assert kinds >= {("c", DiskListValues), ("a000", list)}


class Name(str):
    pass


@pytest.mark.long
@pytest.mark.parametrize("odd", [Name("k0500"), None], ids=["subclass", "None"])
def test_unusual_key_among_sorted_keys_does_not_multiply_spills(tmp_path, odd):
    def spilled_bytes(middle):
        def keys(index, count):
            return ((middle if n == 50 else f"k{n:04}", "v" * 99) for n in range(count))

        functions = LoadedFunctions(keys, lambda key, values: len(values), None, True)
        outcome, path = attempt(MapWork(items_split([4000]), 1), functions, tmp_path / "output")
        work, local = reduce_work([(path, outcome.sizes)], 0, 1)
        outcome, path = attempt(work, functions, tmp_path / "reduced", local, gauge=Tight(40))
        assert sum(count for _, count in results_of(outcome, path)) == 4000
        return outcome.counts.spilled_bytes

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("map_reduce.execution.shuffle.partitions.VALUES_MAX", 5)
        patch.setattr("map_reduce.execution.reduce.external_sort.FAN_IN", 64)
        assert spilled_bytes(odd) < 3 * spilled_bytes("k0500")
