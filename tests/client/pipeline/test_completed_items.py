"""Later steps get a generator's completed items, or else the run warns and repeats no call."""

import random
from dataclasses import dataclass

import numpy
import pytest

from map_reduce import Options, Source, counter
from map_reduce.errors import MapError, MapReduceWarning
from map_reduce.execution.operations.item_window import WATCHED_ITEMS_MAX, ItemWindow
from map_reduce.execution.operations.record_steps import StepCount
from map_reduce.execution.operations.step_runner import LaterSteps, StepRunner

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

OPTIONS = {
    "plain": Options(),
    "skipping": Options(on_bad_record="skip:1"),
    "seed": Options(seed=1),
    "cache": Options(cache=True),
}


def append(count):
    for number in range(count):
        yield {"value": (pages := [])}
        pages.append(number)


def add_text(count):
    for number in range(count):
        yield (entry := {"value": "a"})
        entry["value"] += str(number)


def add_clicks(count):
    for number in range(count):
        yield (session := {"value": 0})
        session["value"] += number


def add_key(count):
    for number in range(count):
        yield (entry := {})
        entry["value"] = number


def complete_one_late(count):
    for number in range(count):
        yield (entry := {"value": []})
        if number == count - 3:
            entry["value"].append(number)


def delegate_late(count):
    yield from ({"value": number} for number in range(count))
    yield from add_text(count)


def share_header(count):
    header = ["value"]
    for number in range(count):
        yield (entry := {"value": [], "header": header})
        entry["value"].append(number)


COMPLETING = [append, add_text, add_clicks, add_key, complete_one_late, delegate_late, share_header]


def look(entry):
    return repr(entry["value"])


def read_calls(read, sizes, options=None):
    """Return a pipeline of the sizes, which are all in the same task."""
    return read([sizes], options=options).flat_map(list)


@pytest.mark.parametrize("sizes", [[600], [0, 1, 5, 40]], ids=["long", "short"])
@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("generate", COMPLETING)
@pytest.mark.sampled
def test_step_without_effects_gets_completed_items(read, generate, options, sizes):
    expected = [look(entry) for size in sizes for entry in [*generate(size)]]
    entries = read_calls(read, sizes, OPTIONS[options]).flat_map(generate)
    assert entries.map(look).collect() == expected


@pytest.mark.parametrize("sizes", [[10**9], [1, 2, 10**9]], ids=["long", "short"])
@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("generate", [append, add_text, add_clicks, share_header])
@pytest.mark.sampled
def test_take_gets_completed_items(read, generate, options, sizes):
    expected = [look(entry) for size in sizes for entry in [*generate(min(size, 5))]]
    entries = read_calls(read, sizes, OPTIONS[options]).flat_map(generate)
    assert entries.map(look).take(5) == expected[:5]


def make_pages(calls, completed=range(99)):
    """Return a generator function that logs a call for each page, and completes some pages."""
    fetch = calls.wrap("fetch")

    def generate(count):
        for number in range(count):
            page = {"id": fetch(number)}
            yield page
            if number in completed:
                page["value"] = number

    return generate


@pytest.mark.parametrize(
    ("finish", "expected"),
    [
        (lambda pages: pages.map(look).take(3), ["0", "1", "2"]),
        (lambda pages: pages.map(len).limit(3).collect(), [2, 2, 2]),
        (lambda pages: pages.filter(lambda page: "value" in page).limit(3).count(), 3),
        (lambda pages: pages.map(len).map_batches(list, 3).take(3), [2, 2, 2]),
    ],
    ids=["failing step", "limit", "count", "batch"],
)
def test_completing_the_last_item_costs_one_step_of_the_generator(read, calls, finish, expected):
    assert finish(read([99]).flat_map(make_pages(calls))) == expected
    assert calls.count("fetch") == 4


@pytest.mark.parametrize(
    ("count", "completed"), [(1, [0]), (3, [2]), (3, [0, 1, 2])], ids=["first", "last", "unread"]
)
def test_take_warns_instead_of_advancing_if_no_result_has_changed(read, calls, count, completed):
    pages = read([99]).flat_map(make_pages(calls, completed))
    with pytest.warns(MapReduceWarning, match="incomplete last item. Yield each item when"):
        ids = pages.map(lambda page: {"ids": [page["id"]], "score": float("nan")}).take(count)
    assert [result["ids"] for result in ids] == [[number] for number in range(count)]
    assert calls.count("fetch") == count


def test_take_does_not_warn_if_the_generator_has_released_the_last_item(read):
    def release_last(count):
        for number in range(count):
            yield (entry := {"value": []})
            if number > count:
                entry["value"].append(number)
            yield {"value": number}

    assert read([9]).flat_map(release_last).map(look).take(2) == ["[]", "0"]


def test_take_after_a_batch_reads_only_the_first_chunk(read, calls):
    fetch = calls.wrap("fetch")
    pages = read([99]).flat_map(lambda count: ({"id": fetch(number)} for number in range(count)))
    assert len(pages.map(len).map_batches(lambda batch: batch * 9, 16).take(50)) == 50
    assert calls.count("fetch") == 16


def test_take_does_not_advance_a_generator_that_reuses_its_row(read, tmp_path):
    def generate(count):
        row = {}
        for row["value"] in range(count):
            (tmp_path / "last").write_text(str(row["value"]))
            yield row

    assert read([5]).flat_map(generate).map(look).take(1) == ["0"]
    assert (tmp_path / "last").read_text() == "0"


def test_discarded_results_are_not_counted(read):
    entries = read([50]).flat_map(add_clicks).filter(lambda entry: entry["value"] < 10)
    assert entries.count() == 10


def test_discard_does_not_change_the_random_numbers_of_the_generator(read):
    def draw(count):
        for _ in range(count):
            yield (entry := {"value": [random.random()]})
            entry["value"].append(random.random())

    entries = read([300], options=OPTIONS["seed"]).flat_map(draw)
    assert entries.map(look).collect() == [*map(look, entries.collect())]


def test_error_for_a_complete_item_is_raised(read):
    with pytest.raises(MapError, match="missing"):
        read([5]).flat_map(add_key).map(lambda entry: entry["missing"]).collect()


def count_and_look(entry):
    counter("calls").add()
    return look(entry)


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("generate", [append, add_text, add_clicks, complete_one_late])
@pytest.mark.sampled
def test_step_with_a_counter_is_called_once_for_each_item_and_warns(read, generate, options):
    entries = read([300], options=OPTIONS[options]).flat_map(generate).map(count_and_look)
    with pytest.warns(MapReduceWarning, match="adds to an item after yielding it"):  # noqa: PT031
        run = entries.start()
        assert [*run] == [*map(look, generate(300))]
    assert run.counters["calls"] == 300


@dataclass
class Order:
    lines: list
    submissions: int = 0

    def submit(self):
        counter("submissions").add()
        return len(self.lines)


def fill_orders(count):
    for number in range(count):
        yield (order := Order([]))
        order.lines.append(number)


def test_method_of_an_item_is_not_repeated(read):
    orders = read([3]).flat_map(fill_orders)
    assert orders.map(lambda order: len(order.lines)).collect() == [1, 1, 1]
    with pytest.warns(MapReduceWarning, match="adds to an item"):
        assert orders.map(lambda order: order.submit()).collect() == [0, 0, 0]


def test_step_that_edits_its_item_is_not_repeated(read):
    def mark(entry):
        entry["value"].append("mark")
        return entry

    with pytest.warns(MapReduceWarning, match="adds to an item"):
        assert read([1]).flat_map(append).map(mark).collect() == [{"value": ["mark", 0]}]


def overwrite(count):
    for number in range(count):
        yield (row := {"value": number})
        row["value"] = number + 1000


def advance_row(count):
    row = {"value": 0}
    for _ in range(count):
        yield row
        row["value"] += 1


def extend_histories(count):
    histories = {}
    for number in range(count):
        history = histories.setdefault(number % 5, [])
        yield {"value": history}
        history.append(number)


def copy_state(count):
    state = {"value": 0}
    for _ in range(count):
        yield state
        state["value"] += 1
        state = dict(state)


def extend_copy(count):
    row = [1]
    for _ in range(count):
        yield {"value": row}
        row.append(0)
        row = [row[at - 1] + row[at] for at in range(len(row))]


def request_pages(count):
    for query in range(count):
        request = {"value": 1}
        for _ in range(1 if query < count - 5 else 2):
            yield request
            request["value"] += 1


def retry_jobs(count):
    jobs = [{"value": 0} for _ in range(count)]
    while jobs:
        yield (job := jobs.pop(0))
        job["value"] += 1
        if job["value"] < 2:
            jobs.append(job)


def refill_view(count):
    array = numpy.zeros(6)
    for number in range(count):
        array[:] = number
        yield {"value": array[:3]}


def swap_rows(count):
    row, spare = {"value": 0}, {"value": 1}
    for _ in range(count):
        yield row
        row["value"] += 2
        row, spare = spare, row


@pytest.mark.parametrize(
    "generate", [overwrite, copy_state, extend_copy, extend_histories, swap_rows]
)
def test_unclear_change_keeps_the_results_of_a_nested_loop_and_warns(read, generate):
    sizes = [1, 4, 30]
    with pytest.warns(MapReduceWarning, match="an item after yielding it"):
        values = read_calls(read, sizes).flat_map(generate).map(look).collect()
    assert values == [look(entry) for size in sizes for entry in generate(size)]


@pytest.mark.parametrize(
    "generate", [advance_row, extend_histories, swap_rows, request_pages, retry_jobs, refill_view]
)
def test_object_that_changes_between_its_yields_is_not_completed(read, generate):
    expected = [*map(look, generate(300))]
    assert read([300]).flat_map(generate).map(look).collect() == expected
    if generate is not extend_histories:
        assert read(Source([300], generate)).map(look).collect() == expected


def test_generator_that_reuses_its_item_is_not_held_back_after_another_one(read):
    entries = read_calls(read, [5, 6]).flat_map(
        lambda n: add_clicks(n) if n == 5 else advance_row(n)
    )
    assert entries.map(lambda entry: entry["value"]).collect() == [*range(5), *range(6)]


def test_generator_that_only_passes_its_items_to_a_function_is_not_watched_for_long(monkeypatch):
    def generate():
        for number in range(50_000):
            yield (row := {"value": number})
            repr(row)

    opened = []
    monkeypatch.setattr(ItemWindow, "open_item", lambda _, item: opened.append(item))
    runner = StepRunner(StepCount(None), LaterSteps(iter), is_held=True)
    assert len([*runner.run(generate())]) == 50_000
    assert len(opened) < 5 * WATCHED_ITEMS_MAX


def test_addition_to_a_private_attribute_warns(read):
    class Entry:
        def __init__(self):
            self._lines = []

        def add(self, line):
            self._lines.append(line)

    def generate(count):
        for number in range(count):
            yield (entry := Entry())
            entry.add(number)

    with pytest.warns(MapReduceWarning, match="changes an item after yielding it"):
        read([5]).flat_map(generate).map(bool).collect()


def test_change_of_a_retained_item_after_many_others_warns(read):
    def generate(count):
        sessions = {}
        for user in range(count):
            sessions[user] = {"value": 0}
            yield sessions[user]
        sessions[count // 6]["value"] += 1

    with pytest.warns(MapReduceWarning, match="adds to an item"):
        read([600]).flat_map(generate).map(look).collect()


def add_line(entry, line):
    entry["value"].append(line)


@pytest.mark.parametrize("length", [1, 3000], ids=["short", "long"])
def test_function_that_starts_to_complete_items_late_warns(read, length):
    def generate(start):
        for number in range(start, start + length):
            yield (entry := {"value": []})
            if number >= 2000:
                add_line(entry, number)

    entries = read_calls(read, [*range(0, 3000, length)]).flat_map(generate)
    with pytest.warns(MapReduceWarning, match="adds to an item"):
        assert entries.map(look).collect() == ["[]"] * 3000


def test_generator_that_completes_its_items_continues_after_a_bad_one(read, calls):
    fetch = calls.wrap("fetch", lambda number: {"number": number})

    def paginate(query):
        for number in range(50):
            page = fetch(number)
            yield page
            page["done"] = True

    pages = read(["query"], options=Options(on_bad_record="skip:5")).flat_map(paginate)
    with pytest.warns(match="1 bad record was skipped"):
        assert pages.map(lambda page: 1 / (page["number"] - 2)).count() == 49
    assert calls.count("fetch") == 50
