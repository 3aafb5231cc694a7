"""With ``Cache(per_item=True)``, a slow function runs once for each item, wherever the item is."""

import os
import random
import warnings
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from types import SimpleNamespace

import pytest
from expected_warnings import may_skip_records
from waiting import take_time

from map_reduce import (
    Cache,
    Options,
    ServerInterface,
    Source,
    counter,
    origin,
    per_worker,
    reducers,
)
from map_reduce.errors import MapError, MapReduceWarning
from map_reduce.execution.calls.cached_results import REJECTED_MAX
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

can_start_over = pytest.mark.filterwarnings("ignore:.* starts over")

BY_ITEM = Options(cache=Cache(per_item=True))
COUNT = 24
ROWS = [{"id": number, "group": number % 6, "text": f"text {number}"} for number in range(COUNT)]
EDITED = [{"id": -1, "group": 0, "text": "new"}, *ROWS]


@dataclass
class Score:
    value: int


def log_call(path):
    take_time(0.004)
    with open(path, "a") as file:
        file.write("x")


class Calls:
    """Counts the calls of ``slow``, in all processes."""

    def __init__(self, path):
        self._path = path
        self.slow = partial(log_call, str(path))

    def take(self):
        count = len(self._path.read_text()) if self._path.exists() else 0
        self._path.unlink(missing_ok=True)
        return count


@pytest.fixture
def calls(tmp_path):
    """The path is part of each function, so no test finds another test's results."""
    return Calls(tmp_path / "calls")


@pytest.fixture(
    scope="module",
    params=[
        "embedded",
        "inline",
        pytest.param("ring", marks=[pytest.mark.slow, pytest.mark.posix]),
    ],
)
def anywhere(request):
    if request.param == "ring":
        with ChaosCluster(3) as cluster, cluster.server() as server:
            yield server
    else:
        slots = {"slots": 2} if request.param == "embedded" else {}
        with ServerInterface(request.param, quiet=True, **slots) as server:
            yield server


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=2, quiet=True) as server:
        yield server


def make_programs(slow):
    """Return pipelines whose slow step is called once for each row, or for each group."""

    def length(row):
        slow()
        return len(row["text"])

    def words(row):
        slow()
        for word in row["text"].split():
            yield {"word": word}

    def label(row):
        slow()
        row["length"] = len(row.pop("text"))
        return row

    def check(row):
        row["length"] = length(row)
        return row["id"] % 2

    def describe(group):
        slow()
        return group[0], [row["id"] for row in group[1]]

    return {
        "map": lambda rows: rows.map(length),
        "class": lambda rows: rows.map(lambda row: Score(length(row))),
        "filter": lambda rows: rows.filter(lambda row: length(row) > 6),
        "list": lambda rows: rows.flat_map(lambda row: [*words(row)]),
        "generator": lambda rows: rows.flat_map(words).map(lambda row: row.pop("word")),
        "map_values": lambda rows: rows.map(lambda row: (1, row)).map_values(length),
        "assign": lambda rows: rows.assign(twice=lambda row: 2 * row["id"], length=length),
        "select": lambda rows: rows.select("id", length=length),
        "changing map": lambda rows: rows.flat_map(lambda row: [row]).map(label),
        "changing filter": lambda rows: rows.filter(check),
        "after sort": lambda rows: rows.sort("id", reverse=True).map(length),
        "after persist": lambda rows: rows.persist().map(length),
        "after join": lambda rows: rows.join(rows.select("id"), on="id", merge=True).map(length),
        "after group": lambda rows: rows.group_by("group").map(describe),
        "before limit": lambda rows: rows.map(length).limit(100),
    }


@pytest.mark.parametrize("name", make_programs(None))
def test_inserted_row_costs_one_call(anywhere, calls, name):
    build = make_programs(calls.slow)[name]
    order = partial(sorted, key=repr) if name in ("after join", "after group") else list
    expected = order(build(anywhere.read(EDITED)).collect())
    calls.take()
    build(anywhere.read(ROWS, options=BY_ITEM)).collect()
    assert calls.take() == (6 if name == "after group" else COUNT)
    assert order(build(anywhere.read(EDITED, options=BY_ITEM)).collect()) == expected
    assert calls.take() == 1


def test_other_actions_and_later_steps_cost_no_call(anywhere, calls, tmp_path):
    lengths = make_programs(calls.slow)["map"](anywhere.read(ROWS, options=BY_ITEM))
    expected = lengths.collect()
    calls.take()
    lengths.save(tmp_path / "out")
    assert lengths.map(lambda length: -length).collect() == [-length for length in expected]
    assert lengths.take(3) == expected[:3]
    assert calls.take() == 0


def test_loop_and_job_reuse_results_after_an_insertion(anywhere, calls):
    slow = calls.slow

    def square(number):
        slow()
        return number**2

    def pairs(_, number):
        yield number % 2, square(number)

    for numbers, cost in (range(COUNT), COUNT), (range(-1, COUNT), 1):
        assert [*anywhere.map(square, [*numbers], options=BY_ITEM)] == [n**2 for n in numbers]
        assert calls.take() == cost
        assert anywhere.startup([*numbers], pairs, reducers.count, options=BY_ITEM)
        assert anywhere.await_results() == {0: COUNT // 2, 1: len(numbers) - COUNT // 2}
        assert calls.take() == cost


def test_job_whose_map_reads_the_index_is_called_again_after_an_insertion(server, calls):
    slow = calls.slow
    for items in "ab", "cab":
        server.startup(
            [*items], lambda at, item: slow() or [(item, at)], reducers.sum, options=BY_ITEM
        )
        assert server.await_results() == {item: at for at, item in enumerate(items)}


@pytest.mark.parametrize("as_files", [False, True])
def test_equal_items_of_a_random_function_never_share_a_result(anywhere, calls, tmp_path, as_files):
    slow = calls.slow

    def sample(_):
        slow()
        return os.urandom(8)

    paths = []
    for parts in 1, 2, 4:
        data = ["same"] * (parts * COUNT)
        if as_files:
            # The unchanged files are reused as a whole, with the results that they contain.
            for number in range(len(paths), parts):
                paths.append(tmp_path / f"{number}.txt")
                paths[-1].write_text("same\n" * (COUNT - 1) + f"{number}\n")
            data = Source([*paths], lambda path: path.read_text().split())
        samples = anywhere.read(data, options=BY_ITEM).map(sample).collect()
        assert len({*samples}) == parts * COUNT
        assert calls.take() == max(1, parts // 2) * COUNT


def test_windows_of_a_loop_do_not_share_results(server, calls, monkeypatch):
    monkeypatch.setattr("map_reduce.client.loops.windows.FIRST_ITEMS", 4)
    monkeypatch.setattr("map_reduce.client.loops.windows.GROWTH", 0)
    slow = calls.slow

    def sample(_):
        slow()
        return os.urandom(8)

    for first, count in ("a", 40), ("b", 80):
        items = iter([first, *["same"] * count])
        assert len({*server.map(sample, items, options=BY_ITEM)}) == 1 + count
        assert calls.take() == 41


def test_counters_and_bad_records_equal_those_of_an_uncached_run(anywhere, calls):
    slow = calls.slow

    def invert(row):
        slow()
        counter("ids").add(row["id"])
        return 1 / row["id"]

    def run(rows, cache):
        options = Options(cache=cache, on_bad_record="skip")
        handle = anywhere.read(rows, options=options).map(invert).start()
        with pytest.warns(MapReduceWarning, match="1 bad record"):
            return handle.result(), dict(handle.counters)

    expected = run(EDITED, False)
    run(ROWS, BY_ITEM.cache)
    calls.take()
    assert run(EDITED, BY_ITEM.cache) == expected
    assert calls.take() == 2


def test_results_before_a_failure_are_kept(server, calls):
    slow = calls.slow

    def invert(number):
        slow()
        return 1 / number

    with pytest.raises(MapError):
        server.read([3, 2, 1, 0], options=BY_ITEM).map(invert).collect()
    calls.take()
    assert server.read([1, 2], options=BY_ITEM).map(invert).collect() == [1, 0.5]
    assert calls.take() == 0


def test_switching_the_option_or_adding_retry_repeats_no_call(server, calls):
    slow = calls.slow

    def double(number):
        slow()
        return 2 * number

    def run(numbers, options, **limits):
        assert server.read([*numbers], options=options).map(double, **limits).collect() == [
            2 * number for number in numbers
        ]
        return calls.take()

    plain = Options(cache=True)
    assert [run(range(5), options) for options in (plain, BY_ITEM)] == [5, 0]
    assert [run(range(10, 15), options) for options in (BY_ITEM, plain)] == [5, 0]
    assert run(range(9, 15), plain) == 6
    assert run(range(8, 15), BY_ITEM, retry=1) == 2
    assert run(range(7, 15), BY_ITEM) == 1


def test_files_that_have_used_the_same_results_do_not_share_them_in_one_run(
    server, calls, tmp_path
):
    slow = calls.slow

    def sample(_):
        slow()
        return os.urandom(8)

    paths = [tmp_path / f"{day}.txt" for day in ("monday", "tuesday")]
    for path in paths:
        path.write_text("same\n" * COUNT + path.name)
        server.read(Source([path], lambda one: one.read_text().split()), options=BY_ITEM).map(
            sample
        ).collect()
    assert calls.take() == COUNT + 2
    for cost in COUNT, 0:
        both = server.read(Source(paths, lambda one: one.read_text().split()), options=BY_ITEM)
        assert len({*both.map(sample).collect()}) == 2 * (COUNT + 1)
        assert calls.take() == cost


def test_adding_retry_keeps_the_results_of_equal_items_apart(server, calls):
    slow = calls.slow

    def sample(_):
        slow()
        return os.urandom(8)

    server.read(["same"] * COUNT, options=BY_ITEM).map(sample).collect()
    calls.take()
    for cost in 2 * COUNT, 0:
        second = server.read(["same"] * 2 * COUNT, options=BY_ITEM).map(sample, retry=1).collect()
        assert len({*second}) == 2 * COUNT
        assert calls.take() == cost


def test_map_does_not_get_the_recorded_items_of_a_generator(server, calls):
    slow = calls.slow

    def repeat(number):
        slow()
        yield number

    numbers = server.read([1, 2], options=BY_ITEM)
    assert numbers.flat_map(repeat).collect() == [1, 2]
    assert numbers.map(repeat).map(next).collect() == [1, 2]


PATH_ITEMS = {
    "row": (lambda path: {"path": str(path)}, lambda row: row["path"]),
    "object": (lambda path: SimpleNamespace(path=path), lambda item: item.path),
    "folder": (lambda path: str(path.parent), lambda folder: f"{folder}/file.txt"),
}


@pytest.mark.parametrize("kind", PATH_ITEMS)
def test_edited_file_that_an_item_names_is_read_again(server, calls, tmp_path, kind):
    slow = calls.slow
    to_item, to_path = PATH_ITEMS[kind]
    paths = [tmp_path / name / "file.txt" for name in "abc"]

    def read(item):
        slow()
        with open(to_path(item)) as file:
            return file.read()

    def run(some):
        return server.read([*map(to_item, some)], options=BY_ITEM).map(read).collect(), calls.take()

    for path in paths:
        path.parent.mkdir()
        path.write_text("old")
    run(paths[1:])
    paths[1].write_text("edited")
    assert run(paths) == (["old", "edited", "old"], 2)


def make_file_programs(read):
    """Return programs that call ``read`` for each path, and return the sorted results."""

    def rows(server, paths, options):
        return server.read([{"path": str(path)} for path in paths], options=options)

    def read_all(paths):
        return [*map(read, paths)]

    def read_group(pair):
        return read(pair[1][0]["path"])

    def get_text(row):
        return row["text"]

    steps = {
        "with_column": lambda rows: rows.with_column("text", read, "path").map(get_text),
        "batches": lambda rows: rows.with_column("text", read_all, "path", batch_size=2).map(
            get_text
        ),
        "retry": lambda rows: rows.map(lambda row: read(row["path"]), retry=1),
        "dedupe": lambda rows: rows.map(lambda row: read(row["path"]), dedupe=True),
        "group": lambda rows: rows.group_by("path").map(read_group),
        "frames": lambda rows: rows.map_batches(
            lambda frame: read_all(frame["path"]), 1, format="pandas"
        ),
    }
    programs = {
        name: lambda *arguments, step=step: step(rows(*arguments)).sort().collect()
        for name, step in steps.items()
    }
    programs["loop"] = lambda server, paths, options: sorted(
        server.map(read, paths, retry=1, options=options)
    )
    return programs


def write_files(folder):
    paths = [folder / f"{number}.txt" for number in range(3)]
    for path in paths:
        path.write_text(path.stem)
    return paths


def read_slowly(slow, path):
    slow()
    return Path(path).read_text()


@can_start_over
@pytest.mark.parametrize("name", make_file_programs(None))
def test_only_the_edited_file_is_read_again(anywhere, calls, tmp_path, name):
    program = make_file_programs(partial(read_slowly, calls.slow))[name]
    paths = write_files(tmp_path)
    assert (program(anywhere, paths, BY_ITEM), calls.take()) == (["0", "1", "2"], 3)
    paths[2].write_text("edited")
    for count in (1, 0):
        assert (program(anywhere, paths, BY_ITEM), calls.take()) == (["0", "1", "edited"], count)


@can_start_over
@pytest.mark.parametrize("name", ["with_column", "loop"])
def test_paid_call_is_repeated_only_for_new_content(server, calls, tmp_path, name):
    program = make_file_programs(partial(read_slowly, calls.slow))[name]
    paths = write_files(tmp_path)
    program(server, paths, BY_ITEM)
    for version in range(REJECTED_MAX + 2):
        paths[2].write_text("x" * (version + 2))
        program(server, paths, BY_ITEM)
    assert calls.take() == 3 + REJECTED_MAX + 2
    for options in (BY_ITEM, Options(cache=True)):
        write_files(tmp_path)
        assert (program(server, paths, options), calls.take()) == (["0", "1", "2"], 0)


@can_start_over
@pytest.mark.parametrize("limits", [{}, {"retry": 1}])
def test_quick_step_reads_an_edited_file_again(anywhere, tmp_path, limits):
    paths = [tmp_path / f"{number}.txt" for number in range(1500)]
    for path in paths:
        path.write_text("old")
    listing = tmp_path / "listing"
    listing.write_text("".join(f"{path}\n" for path in paths))
    texts = anywhere.read(listing, options=BY_ITEM).map(lambda path: Path(path).read_text())
    edited = texts.filter(lambda text: text != "old").map(str.upper, **limits)
    assert edited.collect() == []
    paths[-1].write_text("edited")
    assert edited.collect() == ["EDITED"]


@may_skip_records
@pytest.mark.parametrize("before", ["bad", None])
def test_file_that_was_bad_or_missing_is_read_again(server, calls, tmp_path, before):
    paths = write_files(tmp_path)
    paths[1].write_text(before) if before else paths[1].unlink()

    def parse(row, slow=calls.slow):
        slow()
        [path] = row
        return int(path.read_text()) if path.exists() else None

    options = Options(cache=Cache(per_item=True), on_bad_record="skip:1")
    numbers = server.read([(path,) for path in paths], options=options).map(parse)
    assert 1 not in numbers.collect()
    calls.take()
    paths[1].write_text("1")
    assert (numbers.collect(), calls.take()) == ([0, 1, 2], 1)


def test_edit_in_the_middle_of_a_large_group_is_noticed(server, calls, tmp_path):
    first, edited, _ = map(str, write_files(tmp_path))
    rows = [{"key": 0, "id": n, "path": edited if n == 7000 else first} for n in range(8000)]

    def read_group(pair, slow=calls.slow):
        slow()
        return {Path(path).read_text() for path in {row["path"] for row in pair[1]}}

    texts = server.read(rows, options=BY_ITEM).group_by("key").map(read_group)
    assert texts.collect() == [{"0", "1"}]
    Path(edited).write_text("edited")
    assert texts.collect() == [{"0", "edited"}]


@pytest.mark.parametrize("limits", [{}, {"retry": 1}])
def test_switching_the_option_off_repeats_no_call_after_a_reader(server, calls, tmp_path, limits):
    rows = [{"path": str(path)} for path in write_files(tmp_path)]

    def read_group(pair, slow=calls.slow):
        return read_slowly(slow, pair[0])

    for options, count in ((BY_ITEM, 6), (Options(cache=True), 0)):
        texts = server.read(rows, options=options).group_by("path").map(read_group, **limits)
        texts.sort().map(lambda text, slow=calls.slow: slow()).collect()
        assert calls.take() == count


def test_file_that_the_paid_calls_write_is_not_their_input(server, calls, tmp_path):
    log = tmp_path / "log.txt"
    log.touch()

    def append(item, slow=calls.slow):
        slow()
        with open(item[1], "a") as file:
            return file.write("x")

    for count in (3, 0):
        assert [*server.map(append, [(n, log) for n in range(3)], retry=1, options=BY_ITEM)]
        assert calls.take() == count


def test_function_that_only_reads_an_empty_set_is_reused(server, calls):
    blocked = set()

    def mark(row, slow=calls.slow):
        slow()
        marked = {}
        marked.update(row, is_blocked=row["id"] in blocked)
        return marked

    for rows, count in ((ROWS, COUNT), (EDITED, 1)):
        server.read(rows, options=BY_ITEM).map(mark).collect()
        assert calls.take() == count


def test_function_that_fills_a_per_worker_set_is_not_reused(calls):
    @per_worker
    def seen():
        return set()

    def is_new(number, slow=calls.slow):
        slow()
        count = len(seen())
        seen().add(number % 20)
        return len(seen()) > count

    with ServerInterface("inline", quiet=True) as server:
        for numbers in (range(20), [20, *range(20)]):
            with pytest.warns(MapReduceWarning, match="fills a per_worker container"):
                kept = server.read(numbers, options=BY_ITEM).filter(is_new).collect()
    assert kept == [20, *range(1, 20)]


def test_version_keeps_results_across_edits_but_tells_lambdas_apart(server, calls):
    slow = calls.slow
    options = Options(cache=Cache(per_item=True, version=str(random.random())))

    def run(numbers, function):
        with warnings.catch_warnings():
            warnings.filterwarnings("ignore", ".*version")
            return server.read(numbers, options=options).map(function).collect(), calls.take()

    def score(number):
        return slow() or number

    run([1, 2], score)

    def score(number):
        return slow() or -number

    assert run([3, 1, 2], score) == ([-3, 1, 2], 1)
    run([4, 5], lambda number: slow() or number + 1)
    assert run([6, 4, 5], lambda number: slow() or number * 2) == ([12, 8, 10], 3)


@pytest.mark.parametrize("format", [None, "pandas", "arrow"])
def test_unchanged_batches_are_reused(server, calls, format):
    slow = calls.slow

    def pass_on(batch):
        slow()
        return batch

    for rows, cost in (ROWS, 3), ([*ROWS[:-1], EDITED[0]], 1):
        batches = server.read(rows, options=BY_ITEM).map_batches(pass_on, size=8, format=format)
        assert batches.collect() == rows
        assert calls.take() == cost


def make_unsafe_programs(slow):
    seen = set()

    def is_new(row):
        slow()
        is_known = row["group"] in seen
        add(seen, row["group"])
        return not is_known

    def add(values, value):
        values.add(value)

    def tag(row):
        slow()
        row["tags"].append(1)
        return len(row["tags"])

    def complete(row):
        slow()
        found = [[], []]
        yield from found
        add_id(found, row)

    def add_id(lists, row):
        lists[0].append(row["id"])

    def repeat(row):
        return [{"id": row["id"], "tags": []}] * 2

    return {
        # The rows of a group are interchangeable, because tasks can run in any order.
        "changes a global": lambda rows: rows.filter(is_new).select("group").sort("group"),
        "calls origin": lambda rows: rows.map(lambda row: slow() or origin().number),
        "Options.seed": lambda rows: rows.map(lambda row: slow() or random.random()),
        "changes an object inside": lambda rows: rows.flat_map(repeat).map(tag),
        "after yielding": lambda rows: rows.flat_map(complete),
        "cannot be pickled": lambda rows: rows.map(lambda row: slow() or (n for n in row)).map(
            list
        ),
    }


@pytest.mark.parametrize("reason", make_unsafe_programs(None))
def test_step_that_cannot_be_reused_is_called_and_says_why(calls, reason):
    seed = 1 if reason == "Options.seed" else None

    def run(rows, cache):
        with ServerInterface(slots=1, quiet=True) as server:
            data = server.read(rows, options=Options(cache=cache, seed=seed))
            return make_unsafe_programs(calls.slow)[reason](data).collect()

    expected = run(EDITED, False)
    for rows in ROWS, EDITED:
        with pytest.warns(MapReduceWarning, match=f"cannot be reused by item.*{reason}") as caught:
            result = run(rows, BY_ITEM.cache)
        assert len(caught) == 1
    assert result == expected
