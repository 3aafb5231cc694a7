"""The reports and warnings of ``Cache(per_item=True)``, and its treatment of edited files."""

import re
import warnings
from dataclasses import make_dataclass
from functools import partial
from pathlib import Path

import pytest
from waiting import take_time

from map_reduce import Cache, Options, ServerInterface, Source, reducers
from map_reduce.errors import MapReduceWarning

pytestmark = pytest.mark.long

PLAIN = Options(cache=True)
BY_ITEM = Options(cache=Cache(per_item=True))
ADVICE = "Cache(per_item=True)"
Document = make_dataclass("Document", ["content"])


def log_call(path, item):
    take_time(0.004)
    with open(path, "a") as file:
        file.write("x")
    return item


class Runs:
    """Runs actions, and counts their calls of ``pay``, whose path makes it unique to a test."""

    def __init__(self, path):
        self._path = path
        self.pay = partial(log_call, str(path))

    def run(self, action, *arguments):
        """Return the action's result, its number of calls, and its warnings."""
        self._path.write_text("")
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", MapReduceWarning)
            result = action(*arguments)
        texts = [str(one.message) for one in caught if one.category is MapReduceWarning]
        return result, len(self._path.read_text()), texts


@pytest.fixture
def runs(tmp_path):
    return Runs(tmp_path / "calls")


@pytest.fixture(scope="module")
def server():
    with ServerInterface(slots=2, quiet=True) as server:
        yield server


def unversioned():
    return Source([1], lambda _: range(3))


REPEATED = {
    "limit": lambda read, pay: read(range(3)).map(pay).limit(3).collect(),
    "fused limit": lambda read, pay: read(range(3)).map(pay).limit(10**7).collect(),
    "persist": lambda read, pay: read(range(3)).map(Document).persist().map(pay).count(),
    "source": lambda read, pay: read(unversioned()).filter(pay).collect(),
}


@pytest.mark.parametrize("name", REPEATED)
def test_warning_about_repeated_step_names_the_option_which_avoids_it(server, runs, name):
    def run(options):
        return runs.run(REPEATED[name], partial(server.read, options=options), runs.pay)

    result, _, [text] = run(PLAIN)
    assert "every run repeats" in text
    assert ADVICE in text
    assert [run(BY_ITEM), run(BY_ITEM)] == [(result, 3, []), (result, 0, [])]


def test_warning_about_job_input_names_the_option_which_avoids_it(server, runs):
    pay = runs.pay

    def run(options):
        job = server.startup(unversioned(), lambda _, n: [(0, pay(n))], sum_values, options=options)
        return job.result()

    def sum_values(_, values):
        return sum(values)

    assert ADVICE in runs.run(run, PLAIN)[2][0]
    assert [runs.run(run, BY_ITEM) for _ in range(2)] == [({0: 3}, 3, []), ({0: 3}, 0, [])]


def test_key_function_still_warns_with_the_option(server, runs):
    numbers = server.read(unversioned(), options=BY_ITEM)
    for _ in range(2):
        _, calls, [text] = runs.run(numbers.count_by(runs.pay).collect)
    assert calls == 3
    assert "every run repeats step 1, count_by" in text
    assert ADVICE not in text


def test_warning_about_removed_limits_names_the_option_which_avoids_it(server, runs):
    def run(numbers, options, **limits):
        return runs.run(server.read(numbers, options=options).map(runs.pay, **limits).collect)

    run([1, 2, 3], PLAIN, retry=1)
    assert ADVICE in run([1, 2, 3], PLAIN)[2][0]
    assert run([3, 2, 1], BY_ITEM) == ([3, 2, 1], 0, [])


def test_loop_with_added_limit_does_not_warn_about_results_that_it_reuses(server, runs):
    def run(numbers, **limits):
        return runs.run(lambda: [*server.map(runs.pay, numbers, options=BY_ITEM, **limits)])

    run([1, 2])
    assert run([1, 2, 3], retry=1) == ([1, 2, 3], 1, [])


@pytest.mark.parametrize(
    "finish",
    [
        lambda items: items.collect(),
        lambda items: items.filter(lambda _: True).collect(),
        lambda items: items.take(3),
    ],
    ids=["same steps", "other steps", "take"],
)
def test_edit_that_a_version_hides_causes_one_warning(server, runs, finish):
    pay = runs.pay
    options = Options(cache=Cache(per_item=True, version=pay.args[0]))

    def score(number):
        return pay(number)

    assert runs.run(server.read([1, 2], options=options).map(score).collect)[2] == []

    def score(number):
        return -pay(number)

    result, calls, [text] = runs.run(finish, server.read([3, 1, 2], options=options).map(score))
    assert (result, calls) == ([-3, 1, 2], 1)
    assert "change the version" in text
    assert text.count("has changed") == 1


def scale(pay, factor, number):
    return pay(number) * factor


@pytest.mark.parametrize("has_other_step", [False, True])
def test_take_over_applies_to_results_by_item(server, runs, has_other_step):
    def run(numbers, factor, codes=()):
        cache = Cache(per_item=True, version=runs.pay.args[0], take_over=codes)
        items = server.read(numbers, options=Options(cache=cache))
        items = items.map(partial(scale, runs.pay, factor))
        return (items.filter(lambda _: True) if has_other_step else items).collect()

    run([1, 2], 1)
    _, _, texts = runs.run(run, [], 10)
    codes = re.findall(r'take_over="(\w+)"', " ".join(texts))
    assert runs.run(run, [3, 1, 2], 10, codes)[:2] == ([30, 1, 2], 1)
    assert runs.run(run, [4, 3, 1, 2], 10)[:2] == ([40, 30, 1, 2], 1)


@pytest.mark.parametrize(
    "finish",
    [lambda items: items, lambda items: items.limit(5), lambda items: items.persist().distinct()],
    ids=["plain", "limit", "persist"],
)
def test_explain_counts_the_results_by_item(server, runs, finish):
    server.read([1, 2, 3], options=BY_ITEM).map(runs.pay).collect()
    text, calls, _ = runs.run(finish(server.read([0, 1, 2], options=BY_ITEM).map(runs.pay)).explain)
    assert calls == 0
    assert "can reuse up to 3 results by item" in text
    assert "everything" not in text
    assert "by item" not in finish(server.read([0], options=PLAIN).map(runs.pay)).explain()


def test_explain_of_a_job_counts_the_results_by_item(server, runs):
    pay = runs.pay

    def count(_, number):
        yield 0, pay(number)

    server.startup([1, 2, 3], count, reducers.sum, options=BY_ITEM).result()
    explanation = server.explain([0, 1, 2, 3], count, reducers.sum, options=BY_ITEM)
    assert "map: can reuse up to 3 results by item" in str(explanation)


def test_report_does_not_call_input_mapped_if_it_is_reused_by_item(server, runs, tmp_path):
    file = tmp_path / "lines.txt"
    for lines in "a\nb\n", "c\na\nb\n":
        file.write_text(lines)
        job = server.read(file, options=BY_ITEM).map(runs.pay).start()
        job.result()
    expected = "reused 0 of 1 file in whole chunks, but not 1 (changed); reused 2 results by item"
    assert job.report.cache == expected


def read_file(pay, path):
    return Path(pay(path)).read_text()


def read_in_job(server, paths, read, options):
    job = server.startup(
        iter(paths), lambda _, path: [(read(path), 1)], reducers.sum, options=options
    )
    return sorted(job.result())


READERS = {
    "map": lambda server, paths, read, options: (
        server.read(iter(paths), options=options).map(read).collect()
    ),
    "rows, then stages": lambda server, paths, read, options: (
        server.read([{"path": path} for path in paths], options=options)
        .map(lambda row: read(row["path"]))
        .distinct()
        .sort()
        .collect()
    ),
    "later stage": lambda server, paths, read, options: (
        server.read(iter(paths), options=options).distinct().map(read).sort().collect()
    ),
    "paths from a step": lambda server, paths, read, options: (
        server.read([path.removesuffix(".txt") for path in paths], options=options)
        .map(lambda stem: f"{stem}.txt")
        .map(read)
        .sort()
        .collect()
    ),
    "loop": lambda server, paths, read, options: [*server.map(read, paths, options=options)],
    "job": read_in_job,
}


@pytest.fixture
def paths(tmp_path):
    for name in "abc":
        (tmp_path / f"{name}.txt").write_text(name)
    return [str(tmp_path / f"{name}.txt") for name in "abc"]


@pytest.mark.parametrize("name", READERS)
def test_edited_file_in_an_unchanged_list_costs_one_call(server, runs, paths, name):
    run = partial(runs.run, READERS[name], server, paths, partial(read_file, runs.pay))
    assert run(BY_ITEM) == (["a", "b", "c"], 3, [])
    Path(paths[1]).write_text("b2")
    assert run(BY_ITEM) == (["a", "b2", "c"], 1, [])
    assert run(BY_ITEM) == (["a", "b2", "c"], 0, [])
    assert run(PLAIN)[:2] == (["a", "b2", "c"], 0)
    Path(paths[2]).write_text("c2")
    assert run(BY_ITEM) == (["a", "b2", "c2"], 1, [])


def test_edited_file_is_read_again_after_a_run_without_the_option(server, runs, paths):
    run = partial(runs.run, READERS["map"], server, paths, partial(read_file, runs.pay))
    run(PLAIN)
    Path(paths[1]).write_text("b2")
    assert run(BY_ITEM)[0] == ["a", "b2", "c"]


def test_edited_file_stays_fresh_when_a_later_step_changes(server, runs, paths):
    def run(options, last):
        texts = server.read(iter(paths), options=options).map(partial(read_file, runs.pay))
        return texts.sort().map(last).collect()

    run(BY_ITEM, lambda text: text)
    Path(paths[1]).write_text("b2")
    run(BY_ITEM, lambda text: text)
    assert runs.run(run, BY_ITEM, lambda text: text.upper()) == (["A", "B2", "C"], 0, [])
