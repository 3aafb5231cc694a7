"""Skipping a bad record repeats only the failed batch, and loses no good item."""

import random

import pytest

from map_reduce import Options, counter
from map_reduce.errors import MapReduceWarning

SKIPPING = Options(on_bad_record="skip:100")


def make_pages(sizes, bad):
    """Return a function that yields a page's rows, of which those in ``bad`` are invalid."""

    def read_page(page):
        counter("pages").add(1)
        for number in range(sizes[page]):
            yield page, number, (page, number) not in bad

    return read_page


def make_insert(path, returns=False, counts=False):
    def check_and_write(batch):
        if not all(is_valid for *_, is_valid in batch):
            raise ValueError("an invalid row")
        with open(path, "a") as file:
            file.writelines(f"{page} {number}\n" for page, number, _ in batch)
        if counts:
            counter("rows").add(len(batch))
        return batch if returns else []

    path.touch()
    return check_and_write


def list_written(path):
    return sorted(tuple(map(int, line.split())) for line in path.read_text().splitlines())


def draw_case(seed):
    draw = random.Random(seed)
    sizes = [draw.choice([0, 1, 7, 10, 30, 45]) for _ in range(draw.choice([6, 60]))] + [25]
    rows = [(page, number) for page, size in enumerate(sizes) for number in range(size)]
    return sizes, rows, set(draw.sample(rows, draw.randint(1, 4)))


BETWEEN = {
    "nothing": lambda rows: rows,
    "filter": lambda rows: rows.filter(lambda row: row[1] % 3 or not row[2]),
    "equal batches": lambda rows: rows.map_batches(list, size=10),
    "other batches": lambda rows: rows.map_batches(lambda batch: batch[::-1], size=7),
}


@pytest.mark.parametrize("between", BETWEEN)
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.sampled
def test_rows_are_written_once_if_some_are_bad(read, tmp_path, seed, between):
    sizes, rows, bad = draw_case(seed)
    pages = read(range(len(sizes)), options=SKIPPING).flat_map(make_pages(sizes, bad))
    with pytest.warns(MapReduceWarning) as caught:
        BETWEEN[between](pages).map_batches(make_insert(tmp_path / "table"), size=10).count()
    written = list_written(tmp_path / "table")
    assert written == [
        row for row in rows if row not in bad and (between != "filter" or row[1] % 3)
    ]
    assert not any("nothing is left" in str(warning.message) for warning in caught)


@pytest.mark.parametrize("returns", [True, False])
@pytest.mark.parametrize("between", ["nothing", "equal batches", "other batches"])
@pytest.mark.parametrize("seed", range(4))
@pytest.mark.sampled
def test_results_and_counts_of_failed_batches_are_discarded(read, tmp_path, seed, between, returns):
    sizes, rows, bad = draw_case(seed)
    pages = read(range(len(sizes)), options=SKIPPING).flat_map(make_pages(sizes, bad))
    insert = make_insert(tmp_path / "table", returns, counts=True)
    run = BETWEEN[between](pages).map_batches(insert, size=10).start()
    with pytest.warns(MapReduceWarning):
        results = run.result()
    kept = [(*row, True) for row in rows if row not in bad]
    assert (sorted(results) if between == "other batches" else results) == kept * returns
    assert run.counters == {"pages": len(sizes), "rows": len(kept)}


def test_batches_with_results_run_once(read, tmp_path):
    pages = read(range(3), options=SKIPPING).flat_map(make_pages([50] * 3, {(1, 35)}))
    with pytest.warns(MapReduceWarning):
        assert pages.map_batches(make_insert(tmp_path / "table", True), size=10).count() == 149
    written = list_written(tmp_path / "table")
    assert len(written) == len(set(written)) == 149


def test_results_stay_in_order_if_a_record_starts_inside_a_batch(read, tmp_path):
    sizes = [13, 45, 5] + [0] * 200
    pages = read(range(len(sizes)), options=SKIPPING).flat_map(make_pages(sizes, {(2, 0)}))
    with pytest.warns(MapReduceWarning):
        results = pages.map_batches(make_insert(tmp_path / "table", True), size=10).collect()
    assert results == [
        (page, number, True) for page in range(3) for number in range(page == 2, sizes[page])
    ]


def test_rows_are_written_once_with_the_cache(read, tmp_path):
    options = Options(on_bad_record="skip:100", cache=True)
    pages = read(range(3), options=options).flat_map(make_pages([45] * 3, {(1, 35)}))
    with pytest.warns(MapReduceWarning):
        pages.map_batches(make_insert(tmp_path / "table"), size=10).count()
    written = list_written(tmp_path / "table")
    assert len(written) == len(set(written)) == 134


class Step:
    """A batch function that logs its calls, and fails for the bad rows."""

    def __init__(self, path, bad, error):
        self.path = path
        self.bad = set(bad)
        self.error = error
        path.touch()

    def __call__(self, batch):
        if not self.bad.isdisjoint(row[:2] for row in batch):
            raise self.error("an invalid row")
        return make_insert(self.path, returns=True)(batch)


@pytest.mark.filterwarnings("ignore:.*skipped, as on_bad_record allows")
@pytest.mark.parametrize("error", [ValueError, OSError])
@pytest.mark.parametrize("seed", range(6))
@pytest.mark.sampled
def test_several_steps_each_write_every_row_once(read, tmp_path, seed, error):
    sizes, rows, bad = draw_case(seed)
    bad = sorted(bad - {rows[0]})
    pipeline = read(range(len(sizes)), options=SKIPPING).flat_map(make_pages(sizes, ()))
    steps = [Step(tmp_path / str(index), bad[index::3], error) for index in range(3)]
    for step, size in zip(steps, (7, 10, 4), strict=True):
        pipeline = pipeline.map_batches(step, size=size)
    assert pipeline.count() == len(rows) - len(bad)
    for step in steps:
        rows = [row for row in rows if row not in step.bad]
        assert list_written(step.path) == rows


@pytest.mark.filterwarnings("ignore:.*skipped, as on_bad_record allows")
@pytest.mark.parametrize("error", [ValueError, OSError])
def test_failure_in_a_later_step_repeats_no_batch(read, tmp_path, error):
    def check(row):
        if row[1] == 13:
            raise error("an invalid row")

    pages = read(range(2), options=SKIPPING).flat_map(make_pages([25, 25], ()))
    written = pages.map_batches(make_insert(tmp_path / "table", returns=True), size=10)
    assert written.map(check).count() == 48
    assert len(list_written(tmp_path / "table")) == 50


def test_restart_for_an_unusable_result_warns_of_repeated_batches(read):
    keys = read(range(4), options=SKIPPING).map_batches(lambda some: [n or [] for n in some])
    with pytest.warns(MapReduceWarning) as caught:
        assert sorted(keys.count_by().collect()) == [(1, 1), (2, 1), (3, 1)]
    assert any("written twice" in str(warning.message) for warning in caught)
