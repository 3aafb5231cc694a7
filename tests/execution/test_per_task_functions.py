"""Functions with per-task state can emit additional pairs or results when the task ends."""

from __future__ import annotations

from collections import Counter

import pytest
from assembled import assemble
from execution_runs import attempt, folder, items_split, results_of, run_job

from map_reduce.counters import PerTask, TaskFunction
from map_reduce.errors import MapError, ReduceError
from map_reduce.execution.shuffle.serialization import dump_lists, load
from map_reduce.messages import Failed, MapWork, Sampled, SampleWork, Skipping, WholeWork


class CountInMemory(PerTask):
    """Counts words in memory, and emits the counts when the task ends."""

    def begin(self) -> TaskFunction:
        counts: Counter[str] = Counter()

        def call(index, text):
            if text == "bad":
                raise ValueError(text)
            counts.update(text.split())
            return []

        return TaskFunction(call, lambda: list(counts.items()))


class SumsAndTotal(PerTask):
    """Returns the sum for each key, and emits the grand total when the task ends."""

    def begin(self) -> TaskFunction:
        sums = []

        def call(word, counts):
            sums.append(sum(counts))
            return sums[-1]

        return TaskFunction(call, lambda: [("total", sum(sums))])


TEXTS = ["a b", "b", "c b a"]
SPLITS = [items_split(TEXTS[:2]), items_split(TEXTS[2:], 2)]
SUMS = [("a", 2), ("b", 3), ("c", 1)]


@pytest.mark.parametrize("sorts", [False, True])
def test_end_of_task_output_is_emitted_once_per_task(sorts):
    functions = assemble(CountInMemory(), SumsAndTotal(), None, sorts)
    (results,) = run_job(functions, SPLITS, partitions=2, per_task=2)
    assert results[-1] == ("total", 6)
    assert sorted(results[:-1]) == SUMS
    bounds = dump_lists(["b"])
    parts = run_job(functions, SPLITS, partitions=2, bounds=bounds if sorts else b"")
    assert sum(part[-1][1] for part in parts) == 6
    assert sorted(result for part in parts for result in part[:-1]) == SUMS


def test_combiner_receives_pairs_emitted_at_end_of_task(tmp_path):
    functions = assemble(
        CountInMemory(), lambda key, values: values, lambda key, values: sum(values)
    )
    results = results_of(*attempt(WholeWork(items_split(TEXTS)), functions, tmp_path / "out"))
    assert sorted(results) == [("a", [2]), ("b", [3]), ("c", [1])]


def test_end_of_task_output_excludes_skipped_records(tmp_path):
    functions = assemble(CountInMemory(), SumsAndTotal(), None)
    work = WholeWork(items_split([*TEXTS, "bad", "c"]))
    results = results_of(*attempt(work, functions, tmp_path / "out", skipping=Skipping(left=1)))
    assert sorted(results) == [("a", 2), ("b", 3), ("c", 2), ("total", 7)]


def test_saved_text_includes_results_emitted_at_end_of_task(tmp_path):
    functions = assemble(CountInMemory(), SumsAndTotal(), None, True, False, "text")
    outcome, _ = attempt(WholeWork(items_split(TEXTS)), functions, tmp_path / "out")
    assert outcome.part.inline == b"a\t2\nb\t3\nc\t1\ntotal\t6\n"


def test_sort_sample_includes_pairs_emitted_at_end_of_task():
    functions = assemble(CountInMemory(), SumsAndTotal(), None, True)
    with folder() as here:
        outcome, _ = attempt(SampleWork(tuple(SPLITS), 3), functions, here / "out")
    assert isinstance(outcome, Sampled)
    assert load(outcome.pickled, "bounds") == (["b", "c"],)


class EndsBadly(PerTask):
    def begin(self) -> TaskFunction:
        return TaskFunction(lambda key, value: [(value, 1)], self.end)

    def end(self):
        raise KeyError("last")
        yield


@pytest.mark.parametrize(
    ("functions", "kind"),
    [
        (assemble(EndsBadly(), SumsAndTotal(), None), MapError),
        (assemble(CountInMemory(), EndsBadly(), None), ReduceError),
    ],
)
def test_an_error_at_the_end_of_a_task_is_reported(functions, kind, tmp_path):
    outcome, _ = attempt(WholeWork(items_split(TEXTS)), functions, tmp_path / "out")
    assert isinstance(outcome, Failed)
    assert outcome.failure.kind == kind.__name__
    assert "KeyError: 'last'" in outcome.failure.message


def test_end_of_task_hook_runs_for_empty_map_task(tmp_path):
    functions = assemble(EndsBadly(), SumsAndTotal(), None)
    outcome, _ = attempt(MapWork(items_split([]), 1), functions, tmp_path / "out")
    assert isinstance(outcome, Failed)
