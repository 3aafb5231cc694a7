"""The bulk reduce of ``distinct`` writes the same bytes as the general reduce loop."""

from datetime import date
from decimal import Decimal

import pytest
from execution_runs import attempt, items_split, reduce_work, results_of
from gauges import UnboundedGauge
from test_spilling import Tight

from map_reduce import reducers
from map_reduce.execution.map import mapper
from map_reduce.execution.outputs.item_writers import ItemWriter
from map_reduce.execution.skipping import reduce_wrappers
from map_reduce.execution.user_code.functions import LoadedFunctions
from map_reduce.messages import MapWork

pytestmark = pytest.mark.usefixtures("requires_c_extension")

KEYS = {
    "ints": [*range(50)],
    "equal numbers": [1, 2.0, True, Decimal(2), 1.0, 3],
    "tuples": [(n % 7, "a" * 40, date(2020, 1, 1 + n % 3)) for n in range(30)],
    "irregular": [*range(20), None, float("nan"), (1, None), float("nan"), *range(15, 30)],
}


@pytest.fixture(autouse=True)
def small_chunks(monkeypatch):
    monkeypatch.setattr(mapper, "FIRST_CHUNK_PAIRS", 2)
    monkeypatch.setattr(mapper, "FIRST_BATCH_RECORDS", 2)
    monkeypatch.setattr(reduce_wrappers, "FLATTEN_CHUNK_SIZE", 4)


def make_functions(keeps_first):
    return LoadedFunctions(
        lambda _, pair: [pair],
        lambda _, values: values[:1],
        reducers.first.combine,
        flattens=True,
        keeps_first=keeps_first,
    )


def run(folder, keys, gauge, keeps_first):
    """Return the bytes of two map outputs, and the pickled parts of the reduce output."""
    functions = make_functions(keeps_first)
    mapped = []
    for task in range(2):
        pairs = [(key, [task, at]) for at, key in enumerate(keys[task:] * 3)]
        output = folder / f"map-{keeps_first}-{task}"
        outcome, path = attempt(MapWork(items_split(pairs), 3), functions, output, gauge=gauge())
        mapped.append((path, outcome.sizes))
    work, local = reduce_work(mapped, 0, 3)
    functions = functions._replace(open_writer=lambda path, _: ItemWriter(path))
    outcome, _ = attempt(work, functions, folder / "results", local, gauge=gauge())
    return [path.read_bytes() for path, _ in mapped], outcome.part.inline


@pytest.mark.parametrize("keys", KEYS.values(), ids=KEYS)
def test_stored_bytes_equal_those_of_the_general_path(tmp_path, keys):
    assert run(tmp_path, keys, UnboundedGauge, True) == run(tmp_path, keys, UnboundedGauge, False)


@pytest.mark.parametrize("every", [1, 3])
def test_first_values_survive_spills(tmp_path, every):
    functions = make_functions(keeps_first=True)
    work = MapWork(items_split([(n % 40, [n]) for n in range(400)]), 1)
    outcome, path = attempt(work, functions, tmp_path / "map", gauge=Tight(every))
    work, local = reduce_work([(path, outcome.sizes)], 0, 1)
    results = results_of(*attempt(work, functions, tmp_path / "out", local, gauge=Tight(every)))
    assert sorted(results) == [(n, [n]) for n in range(40)]
