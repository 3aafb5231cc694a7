"""A summing job returns the same results with and without the C extension's hash table."""

from __future__ import annotations

from pathlib import Path

import pytest
from assembled import assemble
from execution_runs import (
    attempt_in_child,
    folder,
    items_split,
    patch_everywhere,
    reduce_work,
    results_of,
    run_job,
)
from hypothesis import given
from hypothesis import strategies as st

from map_reduce import reducers
from map_reduce.messages import MapOutput, MapWork
from map_reduce.pickling import dumps
from map_reduce.util.native import compiled

pytestmark = pytest.mark.long

if compiled is None:
    pytest.skip("installed without the compiled part", allow_module_level=True)


def identity(number, pairs):
    return pairs


def yielded(number, pairs):
    yield from pairs


def total(key, values):
    return sum(values)


def without_tables(patch) -> None:
    patch_everywhere(patch, compiled=None)


class Text(str):
    __slots__ = ()


keys = st.one_of(
    st.text("aé漢😀\ud800\0", max_size=2),
    st.text("a", min_size=15, max_size=18),
    st.sampled_from(
        ["a", "b", "c"] * 3 + [1, 1.0, None, Text("a"), b"a", ("a", None), float("nan")]
    ),
)
ints = st.one_of(st.integers(-5, 300), st.sampled_from([2**62, -(2**62), 2**63, 2**70, True]))
pairs = st.one_of(*[st.tuples(keys, ints)] * 9, st.tuples(keys, ints).map(list))
splits_drawn = st.lists(st.lists(st.lists(pairs, max_size=25), max_size=4), min_size=1, max_size=4)


@pytest.mark.parametrize("is_large", [False, True], ids=["small", "large"])
@given(
    splits=splits_drawn,
    partitions=st.integers(1, 3),
    map_=st.sampled_from([identity, yielded]),
    reduce=st.sampled_from([total, reducers.sum, reducers.count]),
    combines=st.booleans(),
    per_task=st.integers(1, 3),
)
def test_results_and_order_are_identical_with_and_without_c_table(
    is_large, splits, partitions, map_, reduce, combines, per_task
):
    functions = assemble(map_, reduce, total if combines and reduce is total else None)
    given_ = functions, [items_split(split) for split in splits], partitions, per_task
    with pytest.MonkeyPatch.context() as patch:
        if is_large:
            patch_everywhere(patch, CONVERTED_KEYS_MAX=1, PICKLED_SUMS_MIN=1, PROBED_PAIRS=2)
        got = run_job(*given_)
        without_tables(patch)
        assert list(map(repr, got)) == list(map(repr, run_job(*given_)))


WORDS = ["a", "é", "漢字", "\udc80", "a word of more than sixteen bytes", "\0"]


@pytest.mark.parametrize("with_tables", ["map", "reduce"])
def test_nodes_with_and_without_c_extension_exchange_map_outputs(monkeypatch, with_tables):
    functions = dumps((lambda number, pairs: pairs, adds := lambda key, values: sum(values), adds))
    lines = [[(word, number) for word in WORDS] for number in range(400)]
    with folder() as here:
        monkeypatch.setenv("MAP_REDUCE_COMPILED", "1" if with_tables == "map" else "0")
        mapped: list[tuple[Path, tuple[int, ...]]] = []
        for at in range(2):
            outcome, path = attempt_in_child(
                functions, MapWork(items_split(lines), 2), here / f"m{at}"
            )
            assert isinstance(outcome, MapOutput), outcome
            assert path is not None
            mapped.append((path, outcome.sizes))
        monkeypatch.setenv("MAP_REDUCE_COMPILED", "0" if with_tables == "map" else "1")
        results = []
        for partition in range(2):
            work, local = reduce_work(mapped, partition, partition + 1)
            results += results_of(*attempt_in_child(functions, work, here / "reduced", local))
    assert sorted(results) == sorted((word, 2 * sum(range(400))) for word in WORDS)
