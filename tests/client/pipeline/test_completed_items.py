"""A run fails if a step would miss what a generator adds to an item, but allows other changes."""

import csv
import io
from dataclasses import dataclass

import numpy
import pytest

from map_reduce import Options, Source, reducers
from map_reduce.errors import MapError, MapReduceError

MISSED = "^(?!.*FunctionError).*changes an item after yielding it.*return a list"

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


def overwrite(count):
    for number in range(count):
        yield (row := {"value": number})
        row["value"] = number + 1000


def add_line(entry, line):
    entry["value"].append(line)


def complete_in_function(count):
    for number in range(count):
        yield (entry := {"value": []})
        if number == count - 3:
            add_line(entry, number)


def continue_csv_rows(count):
    for row in csv.DictReader(io.StringIO("id,value\n" + "1,a\n" * count + ",b\n")):
        if row["id"]:
            yield row
            current = row
        else:
            current["value"] += row["value"]


def fill_sessions(count):
    sessions = {}
    for click in range(2 * count):
        session = sessions.get(click % count)
        if session is None:
            session = sessions[click] = {"value": []}
            yield session
        else:
            session["value"].append(click)


def change_retained_item(count):
    sessions = {}
    for user in range(count):
        sessions[user] = {"value": 0}
        yield sessions[user]
    sessions[count // 6]["value"] += 1


COMPLETING = [
    *(append, add_text, add_clicks, add_key, complete_one_late, delegate_late, share_header),
    *(overwrite, complete_in_function, continue_csv_rows, fill_sessions, change_retained_item),
]


def look(entry):
    return repr(entry["value"])


def read_calls(read, sizes, options=None):
    """Return a pipeline of the sizes, which are all in the same task."""
    return read([sizes], options=options).flat_map(list)


@pytest.mark.parametrize("sizes", [[600], [1, 5, 40]], ids=["long", "short"])
@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("generate", COMPLETING)
@pytest.mark.sampled
def test_change_that_a_step_would_miss_fails_the_run(read, generate, options, sizes):
    entries = read_calls(read, sizes, OPTIONS[options]).flat_map(generate)
    with pytest.raises(MapError, match=MISSED):
        entries.map(repr).collect()


@pytest.mark.parametrize("generate", COMPLETING)
def test_reader_that_completes_a_record_fails_unless_it_is_only_counted(read, generate):
    records = read(Source([300], generate))
    with pytest.raises(MapReduceError, match="changes an item after yielding it"):
        records.collect()
    assert records.count() == len([*generate(300)])


@pytest.mark.parametrize("options", OPTIONS)
@pytest.mark.parametrize("generate", COMPLETING)
@pytest.mark.sampled
def test_holder_gets_completed_items_if_no_step_comes_first(read, generate, options):
    entries = read([300], options=OPTIONS[options]).flat_map(generate)
    assert entries.collect() == [*generate(300)]
    assert entries.take(2) == [*generate(300)][:2]


@pytest.mark.workers
@pytest.mark.parametrize("step", ["flat_map", "map_batches", "source"])
def test_missed_change_is_neither_skipped_nor_retried(read, calls, step):
    generate = calls.wrap("generate", lambda _: append(50))
    source = Source([0], generate) if step == "source" else [0]
    entries = read(source, options=Options(on_bad_record="skip"))
    if step != "source":
        entries = (
            entries.map_batches(generate) if step == "map_batches" else entries.flat_map(generate)
        )
    with pytest.raises(MapReduceError, match="changes an item after yielding it"):
        entries.map(calls.wrap("step", look)).collect()
    assert (calls.count("generate"), calls.count("step")) == (1, 1)


def test_change_in_one_call_of_many_fails_the_run(read):
    def generate(number):
        yield (entry := {"value": []})
        if number == 777:
            add_line(entry, number)

    with pytest.raises(MapError, match=MISSED):
        read_calls(read, [*range(1000)]).flat_map(generate).map(look).collect()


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


@pytest.mark.parametrize("count", [1, 3])
def test_take_fails_if_its_last_item_is_incomplete(read, calls, count):
    pages = read([99]).flat_map(make_pages(calls, [count - 1]))
    with pytest.raises(MapError, match=MISSED):
        pages.map(len).take(count)


def test_checking_the_last_item_of_take_costs_one_step_of_the_generator(read, calls):
    pages = read([99]).flat_map(make_pages(calls, [50]))
    assert pages.map(calls.wrap("step", len)).take(3) == [1, 1, 1]
    assert (calls.count("fetch"), calls.count("step")) == (4, 3)


def test_take_ignores_an_error_after_its_last_item(read):
    def generate(count):
        for number in range(count):
            yield (entry := {"value": 1 / (1 - number)})
            if number:
                entry["value"] += 1

    assert read([5]).flat_map(generate).map(look).take(1) == ["1.0"]


def test_take_after_a_batch_reads_only_the_first_batch(read, calls):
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


@pytest.mark.parametrize("options", OPTIONS)
def test_change_of_a_key_that_no_step_reads_is_allowed(read, options):
    def generate(count):
        for number in range(count):
            yield (entry := {"id": number % 2, "lines": []})
            entry["lines"].append(number)
            entry["done"] = True

    entries = read([40], options=OPTIONS[options]).flat_map(generate)
    odd = entries.filter(lambda entry: entry["id"])
    assert odd.map(lambda entry: entry["id"]).collect() == [1] * 20
    assert odd.count() == 20
    assert dict(entries.count_by("id").collect()) == {0: 20, 1: 20}
    assert entries.aggregate(total=("id", reducers.sum)).collect() == [{"total": 20}]
    assert read(Source([40], generate)).map(lambda entry: entry["id"]).count() == 40
    for missing in odd, odd.map(lambda entry: len(entry["lines"])):
        with pytest.raises(MapError, match=MISSED):
            missing.collect()


@dataclass
class Page:
    number: int
    is_closed: bool = False

    def close(self):
        self.is_closed = True


def close_pages(count):
    for number in range(count):
        yield {"value": (page := Page(number))}
        page.close()


def release_text(count):
    for number in range(count):
        yield (row := {"value": str(number), "id": number})
        row["value"] = None
        del row["id"]


def wipe_arrays(count):
    for number in range(count):
        yield {"value": (array := numpy.full(3, number))}
        array[:] = 0


def mark_for_own_log(count):
    log = []
    for number in range(count):
        yield (row := {"value": number})
        row["value"] = "done"
        log.append(repr(row))


def move_particles(count):
    particles = [{"value": number} for number in range(count)]
    for _ in range(2):
        for particle in particles:
            yield particle
            particle["value"] += 1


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


REUSING = [
    *(advance_row, extend_histories, swap_rows, request_pages, retry_jobs, refill_view, copy_state),
    *(extend_copy, close_pages, release_text, wipe_arrays, mark_for_own_log, move_particles),
]


@pytest.mark.parametrize("sizes", [[1, 4, 30], [1200]], ids=["short", "long"])
@pytest.mark.parametrize("generate", REUSING)
def test_change_for_the_generators_own_use_gives_the_results_of_a_nested_loop(
    read, generate, sizes
):
    sizes = [min(size, 200) for size in sizes] if generate is extend_copy else sizes
    expected = [look(entry) for size in sizes for entry in generate(size)]
    assert read_calls(read, sizes).flat_map(generate).map(look).collect() == expected
    assert read(Source(sizes, generate)).map(look).collect() == expected


def test_addition_to_a_private_attribute_fails_the_run(read):
    class Entry:
        def __init__(self):
            self._lines = []

        def add(self, line):
            self._lines.append(line)

    def generate(count):
        for number in range(count):
            yield (entry := Entry())
            entry.add(number)

    with pytest.raises(MapError, match=MISSED):
        read([5]).flat_map(generate).map(bool).collect()


class Node:
    def __init__(self, name):
        self.name = name
        self.is_visited = False

    def describe(self):
        return f"{self.name} {self.is_visited}"


def visit_nodes(names):
    for name in names:
        node = Node(name)
        yield node
        node.is_visited = True


def test_attribute_that_is_set_after_yield_is_an_error_only_if_a_step_can_read_it(server):
    nodes = server.read(["ab", "c"]).flat_map(visit_nodes)
    assert nodes.map(lambda node: node.name.upper()).collect() == [*"ABC"]
    for read in (lambda node: node.is_visited, lambda node: node.describe(), Node.describe):
        with pytest.raises(MapError, match=MISSED):
            nodes.map(read).collect()
