"""A search for a bad record repeats few successful batches, and warns exactly if it repeats any."""

import json
import random
import warnings
from collections import Counter

import pytest

from map_reduce import Options
from map_reduce.execution.skipping import buffer_limit

SKIPPING = Options(on_bad_record="skip:100")


class Step:
    """A batch function that logs its calls, and fails for the bad rows."""

    def __init__(self, path, bad=(), returns=True, error=ValueError):
        self.path = path
        self.bad = set(bad)
        self.returns = returns
        self.error = error
        path.touch()

    def __call__(self, batch):
        rows = [row[:2] for row in batch]
        is_good = self.bad.isdisjoint(rows)
        with open(self.path, "a") as file:
            file.write(json.dumps([is_good, rows]) + "\n")
        if not is_good:
            raise self.error("an invalid row")
        return batch if self.returns else []

    def list_calls(self):
        return [json.loads(line) for line in self.path.read_text().splitlines()]

    def count_writes(self):
        calls = self.list_calls()
        return Counter(tuple(row) for is_good, rows in calls if is_good for row in rows)

    def list_repeats(self):
        """Return the rows that were received again after their batch had succeeded."""
        written = set()
        repeats = []
        for is_good, rows in self.list_calls():
            repeats += [tuple(row) for row in rows if tuple(row) in written]
            if is_good:
                written.update(map(tuple, rows))
        return repeats


def list_rows(sizes):
    return [(page, number) for page, size in enumerate(sizes) for number in range(size)]


def read_pages(server, sizes):
    """Return the rows of the pages. Trailing empty pages keep the others in the first task."""
    pages = server.read([*enumerate(sizes)] + [(-1, 0)] * 40 * len(sizes), options=SKIPPING)
    return pages.flat_map(lambda page: [(page[0], number) for number in range(page[1])])


def collect_with_warned_steps(pipeline):
    """Return a pipeline's items, and the numbers of the steps in its warnings about repeats."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        items = pipeline.collect()
    texts = [str(warning.message) for warning in caught]
    steps = [text.partition("successful batches were passed to step ")[2] for text in texts]
    return items, sorted(int(step.partition(",")[0]) for step in steps if step)


@pytest.mark.parametrize("seed", range(16))
@pytest.mark.long
def test_values_writes_and_warnings_match_the_model(inline_server, tmp_path, seed):
    draw = random.Random(seed)
    choices = draw.choice([[0, 1, 7, 10, 33], [1, 2, 3], [12, 45]])
    sizes = [draw.choice(choices) for _ in range(8)] + [25]
    rows = list_rows(sizes)
    bad = draw.sample(rows, draw.randint(0, 3))
    count = draw.choice([1, 1, 2, 3])
    returns = draw.random() < 0.6
    steps = [Step(tmp_path / str(index), bad[index::count]) for index in range(count)]
    draw.shuffle(steps)
    steps[-1].returns = returns
    pipeline = read_pages(inline_server, sizes)
    for step in steps:
        pipeline = pipeline.map_batches(step, size=draw.choice([4, 7, 10]))
    items, warned = collect_with_warned_steps(pipeline)
    bad_pages = {page for page, _ in bad}
    good = [row for row in rows if row[0] not in bad_pages]
    assert items == (good if returns else [])
    assert all(step.count_writes().keys() >= set(good) for step in steps)
    assert warned == [number for number, step in enumerate(steps, 2) if step.list_repeats()]
    assert returns or not steps[-1].list_repeats()


def test_remaining_items_of_a_good_record_stay_in_one_batch(inline_server, tmp_path):
    step = Step(tmp_path / "log", [(1, 0)])
    collect_with_warned_steps(read_pages(inline_server, [19, 1]).map_batches(step, size=10))
    assert [len(rows) for _, rows in step.list_calls()] == [10, 10, 9, 1, 1]


@pytest.mark.parametrize(("bad", "repeats"), [((2, 0), []), ((1, 21), [(0, 10), (0, 11)])])
def test_mixed_batch_is_repeated_only_if_its_last_record_is_bad(
    inline_server, tmp_path, bad, repeats
):
    sizes = [12, 23, 5]
    step = Step(tmp_path / "log", [bad])
    pipeline = read_pages(inline_server, sizes).map_batches(step, size=10)
    items, warned = collect_with_warned_steps(pipeline)
    assert items == [row for row in list_rows(sizes) if row[0] != bad[0]]
    assert step.list_repeats() == repeats
    assert warned == ([2] if repeats else [])


def test_failure_of_the_first_of_two_writers_repeats_only_its_batch(inline_server, tmp_path):
    first = Step(tmp_path / "first", [(1, 20)])
    second = Step(tmp_path / "second", returns=False)
    pipeline = read_pages(inline_server, [25, 25]).map_batches(first, size=10)
    assert collect_with_warned_steps(pipeline.map_batches(second, size=7)) == ([], [])
    assert first.count_writes() == second.count_writes() == Counter(list_rows([25, 20]))


def test_writer_that_receives_different_items_is_named(inline_server, tmp_path):
    step = Step(tmp_path / "log", [(0, 24)], returns=False)
    stamped = read_pages(inline_server, [30]).map_batches(
        lambda batch: [(*row, random.random()) for row in batch], size=7
    )
    assert collect_with_warned_steps(stamped.map_batches(step, size=10)) == ([], [2, 3])
    assert step.list_repeats()


def test_task_restart_warns(inline_server, tmp_path, monkeypatch):
    monkeypatch.setattr(buffer_limit, "HELD_ITEMS_MAX", 20)
    step = Step(tmp_path / "log", [(1, 0)])
    pipeline = read_pages(inline_server, [95, 1]).map_batches(step, size=10)
    assert collect_with_warned_steps(pipeline) == (list_rows([95]), [2])
    assert step.list_repeats()


@pytest.mark.workers
def test_confirming_an_error_warns_if_it_repeats_items(server, tmp_path):
    step = Step(tmp_path / "log", [(1, 2)], returns=False, error=OSError)
    pipeline = read_pages(server, [2, 4, 2]).map_batches(step, size=10)
    assert collect_with_warned_steps(pipeline) == ([], [2])
    assert set(step.list_repeats()) == {(1, 0), (1, 1)}


@pytest.mark.parametrize("failing", range(3))
def test_rebalance_around_the_writer_prevents_repeats(inline_server, tmp_path, failing):
    steps = [Step(tmp_path / str(index), [(1, 21)] * (index == failing)) for index in range(3)]
    pipeline = read_pages(inline_server, [12, 23, 5]).map_batches(steps[0], size=7).rebalance()
    pipeline = pipeline.map_batches(steps[1], size=10).rebalance().map_batches(steps[2], size=4)
    _, warned = collect_with_warned_steps(pipeline)
    assert 4 not in warned
    assert not steps[1].list_repeats()


def test_search_does_not_run_earlier_steps_past_the_bad_item(inline_server):
    calls = []

    def parse(size):
        for number in range(size):
            yield {"number": number}

    def enrich(row):
        calls.append(row["number"])
        return row

    def invert(batch):
        return [1 / (row["number"] - 2) for row in batch]

    rows = inline_server.read([12], options=SKIPPING).flat_map(parse).map(enrich)
    assert collect_with_warned_steps(rows.map_batches(invert, size=12)) == ([], [])
    assert calls == [*range(12), 0, 1, 2]


def test_search_waits_for_items_that_their_generator_fills_later(inline_server):
    def parse(size):
        for number in range(size):
            lines = []
            yield {"lines": lines}
            lines += [size, number]

    def add_up(batch):
        return [sum(row["lines"]) // (row["lines"][0] - 1) for row in batch]

    rows = inline_server.read([2, 1, 3] + [0] * 100, options=SKIPPING).flat_map(parse).map(dict)
    items, _ = collect_with_warned_steps(rows.map_batches(add_up, size=12))
    assert items == [2, 3, 1, 2, 2]


def test_search_does_not_write_the_first_items_of_a_failing_generator(inline_server, tmp_path):
    def parse(page):
        yield [page, 0]
        if page == 0:
            raise ValueError("a truncated page")

    step = Step(tmp_path / "log", [(1, 0)], returns=False)
    rows = inline_server.read(range(200), options=SKIPPING).flat_map(parse).map(tuple)
    collect_with_warned_steps(rows.map_batches(step, size=10))
    assert step.count_writes() == Counter((page, 0) for page in range(2, 200))
