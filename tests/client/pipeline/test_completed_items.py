"""Later steps get a generator's completed items, or else the run warns and repeats no call."""

import random
from dataclasses import dataclass

import pytest

from map_reduce import Options, counter
from map_reduce.errors import MapError, MapReduceWarning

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


@pytest.mark.parametrize("count", [1, 3])
def test_take_gets_completed_items(read, count):
    assert (
        read([10**9]).flat_map(add_text).map(look).take(count) == ["'a0'", "'a1'", "'a2'"][:count]
    )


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


def swap_rows(count):
    row, spare = {"value": 0}, {"value": 1}
    for _ in range(count):
        yield row
        row["value"] += 2
        row, spare = spare, row


@pytest.mark.parametrize("generate", [overwrite, advance_row, extend_histories, swap_rows])
def test_unclear_change_keeps_the_results_of_a_nested_loop_and_warns(read, generate):
    sizes = [1, 4, 30]
    with pytest.warns(MapReduceWarning, match="an item after yielding it"):
        values = read_calls(read, sizes).flat_map(generate).map(look).collect()
    assert values == [look(entry) for size in sizes for entry in generate(size)]


@pytest.mark.parametrize("generate", [advance_row, extend_histories, swap_rows])
def test_object_that_grows_between_its_yields_is_not_completed(read, generate):
    assert read([300]).flat_map(generate).map(look).collect() == [*map(look, generate(300))]


def test_change_of_a_retained_item_after_many_others_warns(read):
    def generate(count):
        sessions = {}
        for user in range(count):
            sessions[user] = {"value": 0}
            yield sessions[user]
        sessions[count // 2]["value"] += 1

    with pytest.warns(MapReduceWarning, match="adds to an item"):
        read([600]).flat_map(generate).map(look).collect()
