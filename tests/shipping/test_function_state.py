"""Functions that mutate outer variables are detected anywhere in a plan."""

import itertools
import operator
from functools import partial

import pytest
from planning import ACTION, read

from map_reduce import per_worker
from map_reduce.client.checks.required_modules import list_table_packages
from map_reduce.client.pipeline.planning.planner import plan_pipeline
from map_reduce.plan import plan
from map_reduce.shipping.function_state import keeps_state

SEEN = set()
NUMBERS = itertools.count()
total = 0


def add_up(item):
    global total
    total += item


def make_counter():
    counts = {}

    def count(item):
        counts[item] = counts.get(item, 0) + 1

    return count


def set_threads(item):
    import os

    os.environ.setdefault("OMP_NUM_THREADS", "2")


def change_only_own(row):
    found = []
    found.append(operator.add(row["a"] in SEEN, total))
    row["found"] = found
    return change_only_own


class Memory:
    def __init__(self):
        self.items = []

    def __call__(self, item):
        self.note(item)

    def note(self, item):
        self.items.append(item)

    def has(self, item):
        return item in self.items or self.has(item[1:])


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda item: item in SEEN or SEEN.add(item), True),
        (lambda item: next(NUMBERS), True),
        (lambda item: [add_up(part) for part in item], True),
        (partial(add_up), True),
        (make_counter(), True),
        (Memory(), True),
        (Memory().has, False),
        (change_only_own, False),
        (abs, False),
    ],
)
def test_mutation_of_outer_variables_is_detected(function, expected):
    rows = read([{"a": 1}])
    for pipeline in (rows.filter(function), rows.assign(b=function), rows.count_by(function)):
        planned = plan_pipeline(pipeline._step, ACTION, plan.StoreItems())
        assert keeps_state(planned.plan) is expected


@pytest.mark.parametrize(("function", "expected"), [(abs, True), (set_threads, False)])
def test_pyarrow_is_not_preloaded_if_function_sets_environment_variables(function, expected):
    planned = plan_pipeline(read([1]).map(function)._step, ACTION, plan.WriteFiles("parquet"))
    assert bool(list_table_packages(planned.plan)) is expected


def test_function_using_per_worker_is_stateful_but_allows_preloading():
    value = per_worker(list)
    rows = read([1]).map(lambda item: value())
    planned = plan_pipeline(rows._step, ACTION, plan.WriteFiles("parquet"))
    assert keeps_state(planned.plan, counts_per_worker=True)
    assert "pyarrow" in list_table_packages(planned.plan)


def test_per_worker_global_marks_all_functions_in_module_as_stateful(monkeypatch):
    assert not keeps_state(change_only_own, counts_per_worker=True)
    monkeypatch.setitem(globals(), "log", per_worker(list))
    assert keeps_state(change_only_own, counts_per_worker=True)
