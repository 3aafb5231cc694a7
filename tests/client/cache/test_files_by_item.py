"""A result by item is reused only while its files are unchanged, and if its copy is as good."""

import functools
import os
import sqlite3
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest
from waiting import take_time

from map_reduce import Cache, Options, ServerInterface, per_worker

pytestmark = pytest.mark.long

BY_ITEM = Options(cache=Cache(per_item=True))
COUNT = 6


@pytest.fixture(scope="module", params=["embedded", "inline"])
def server(request):
    slots = {"slots": 1} if request.param == "embedded" else {}
    with ServerInterface(request.param, quiet=True, **slots) as server:
        yield server


class Days:
    """Runs a pipeline with one more item each day, so that only results by item can be reused."""

    def __init__(self, server, folder):
        self._server = server
        self._log = folder / "calls"
        self._first = 1
        self.slow = functools.partial(log_call, str(self._log))

    def run(self, build, options=BY_ITEM):
        """Return the results for the first day's items, and the number of slow calls."""
        self._first -= 1
        self._log.write_text("")
        results = build(self._server.read([*range(self._first, COUNT)], options=options)).collect()
        return results[-COUNT:], len(self._log.read_text())


def log_call(path):
    take_time(0.004)
    with open(path, "a") as file:
        file.write("x")


@pytest.fixture
def days(server, tmp_path):
    return Days(server, tmp_path)


def make_readers(folder):
    """Return functions that depend on the file ``1.txt`` in a folder."""

    def read(number=1):
        return (folder / f"{number}.txt").read_text()

    def read_in_child():
        return subprocess.check_output(["cat", os.path.join(folder, "1.txt")], text=True)

    def read_in_thread():
        with ThreadPoolExecutor(1) as pool:
            return pool.submit(model).result()

    model = per_worker(read)
    return {
        "built path": read,
        "memo": functools.cache(read),
        "set-up": model,
        "nested set-up": per_worker(lambda: model()),
        "kept set-up": functools.cache(lambda: model()),
        "set-up in a thread": read_in_thread,
        "compiled set-up": per_worker(read_in_child),
        "compiled memo": functools.cache(read_in_child),
    }


@pytest.mark.posix
@pytest.mark.parametrize("name", make_readers(None))
def test_calls_are_repeated_only_for_new_content(days, tmp_path, name):
    def run(text):
        (tmp_path / "1.txt").write_text(text)
        read, slow = make_readers(tmp_path)[name], days.slow
        return days.run(lambda numbers: numbers.map(lambda _: slow() or read()))

    assert run("old") == (["old"] * COUNT, COUNT)
    assert run("new") == (["new"] * COUNT, COUNT + 1)
    assert run("new") == (["new"] * COUNT, 1)


def test_memo_that_a_quick_step_has_filled_counts_for_a_later_step(days, tmp_path):
    def run(text):
        (tmp_path / "1.txt").write_text(text)
        read, slow = make_readers(tmp_path)["memo"], days.slow
        return days.run(
            lambda numbers: numbers.filter(lambda _: read()).map(lambda _: slow() or read())
        )

    run("old")
    assert run("new")[0] == ["new"] * COUNT


@pytest.mark.filterwarnings("ignore:.*version")
def test_version_keeps_results_whose_set_up_has_a_new_file(days, tmp_path):
    options = Options(cache=Cache(per_item=True, version=tmp_path.name))
    read, slow = make_readers(tmp_path)["set-up"], days.slow

    def predict(_):
        return slow() or read()

    for text, calls in ("old", COUNT), ("new", 1):
        (tmp_path / "1.txt").write_text(text)
        assert days.run(lambda numbers: numbers.map(predict), options) == (["old"] * COUNT, calls)


def test_outputs_of_a_set_up_repeat_no_call(days, tmp_path):
    output, errors, slow = tmp_path / "out", tmp_path / "errors.txt", days.slow
    output.mkdir()
    errors.touch()

    @per_worker
    def connect():
        os.makedirs(output, exist_ok=True)
        database = sqlite3.connect(tmp_path / "db")
        database.execute("create table if not exists t(v)")
        yield database
        database.close()

    def save(number):
        slow()
        with connect() as database:
            database.execute("insert into t values (?)", [number])
        (output / f"{number}.txt").write_text("")
        if number < 0:
            with open(errors, "a") as file:
                file.write("negative")

    assert [days.run(lambda numbers: numbers.map(save))[1] for _ in range(3)] == [COUNT, 1, 1]


def test_each_version_of_a_scratch_file_has_its_own_result(days, tmp_path):
    scratch, slow = tmp_path / "scratch", days.slow

    def convert(number):
        take_time(0.002)
        scratch.write_text(str(number))
        return scratch

    def parse(path):
        return slow() or int(path.read_text())

    for calls in COUNT, 1:
        assert days.run(lambda numbers: numbers.map(convert).map(parse)) == ([*range(COUNT)], calls)


def test_generator_is_called_again_for_its_deleted_output(days, tmp_path):
    def write(number, slow=days.slow):
        slow()
        path = tmp_path / f"page-{number}"
        path.write_text(str(number))
        yield path

    def build(numbers):
        return numbers.flat_map(write).map(lambda path: int(path.read_text()))

    days.run(build)
    (tmp_path / "page-3").unlink()
    assert days.run(build) == ([*range(COUNT)], 2)


@pytest.mark.filterwarnings("ignore:.*after yielding them")
def test_generator_that_overwrites_a_yielded_file_is_not_reused(days, tmp_path):
    def write(number, slow=days.slow):
        slow()
        for page in "ab":
            (path := tmp_path / f"page-{number}").write_text(page)
            yield path

    for _ in range(2):
        pages, _ = days.run(
            lambda numbers: numbers.flat_map(write).map(lambda one: one.read_text())
        )
        assert pages == [*"ababab"]


@dataclass(eq=False)
class Rule:
    name: str


@pytest.mark.filterwarnings("ignore:.*could tell its results")
def test_shared_result_is_reused_only_by_the_last_step(days):
    rules = [Rule("even"), Rule("odd")]

    def find(number, slow=days.slow):
        return slow() or rules[number % 2]

    assert [days.run(lambda numbers: numbers.map(find))[1] for _ in range(2)] == [COUNT, 1]
    is_odd, _ = days.run(lambda numbers: numbers.map(find).map(lambda rule: rule is rules[1]))
    assert is_odd == [False, True] * (COUNT // 2)
