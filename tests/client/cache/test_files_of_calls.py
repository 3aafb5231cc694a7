"""A managed call's result depends on its files, and a paid call is never repeated silently."""

import asyncio
import functools
import os
import re
import shutil
import threading
from dataclasses import dataclass
from pathlib import Path

import pytest
from waiting import eventually, take_time

from map_reduce import Cache, Options, ServerInterface, reducers
from map_reduce.errors import ConfigError
from map_reduce.testing import ChaosCluster

pytestmark = pytest.mark.long

ITEMS = ["a", "b", "c"]


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=2, quiet=True) as server:
        yield server


@pytest.fixture(scope="module")
def ring():
    with ChaosCluster(2) as cluster, cluster.server() as server:
        yield server


@dataclass(frozen=True)
class Project:
    """A folder with a prompt, and functions that log their calls."""

    folder: Path

    def write(self, name, text):
        (self.folder / name).write_text(text)
        return str(self.folder / name)

    def take_calls(self):
        count = len((self.folder / "calls").read_text())
        self.write("calls", "")
        return count

    def read(self, name):
        with open(self.folder / "calls", "a") as log:
            log.write("x")
        return (self.folder / name).read_text()

    def ask(self, item):
        return self.read("prompt.txt") + item

    async def ask_async(self, item):
        await asyncio.sleep(0)
        return self.ask(item)

    def ask_all(self, items):
        return [*map(self.ask, items)]

    def ask_pair(self, _, item):
        return [(self.ask(item), 1)]


@pytest.fixture
def project(tmp_path):
    project = Project(tmp_path)
    project.write("calls", "")
    project.write("prompt.txt", "1")
    return project


def run_paid(kind, server, project, items=ITEMS, **arguments):
    cache = Cache(**arguments)
    options = Options(cache=cache)
    if kind == "loop":
        return [*server.map(project.ask, items, concurrency=2, options=options)]
    if kind == "startup":
        options = Options(cache=cache, retry=1)
        return sorted(
            server.startup(items, project.ask_pair, reducers.sum, options=options).result()
        )
    texts = server.read(items, options=options)
    if kind == "batches":
        return texts.map_batches(project.ask_all, 2, per_item=True, retry=1).collect()
    return texts.map(project.ask_async).collect()


def answers(prompt):
    return [prompt + item for item in ITEMS]


def expect_stop(run, name="prompt.txt"):
    """Return the codes to keep and to repeat the results."""
    with pytest.raises(ConfigError, match=re.escape(name)) as caught:
        run()
    return re.findall(r'take_over="(\w+)"', str(caught.value))


def check_choices(run, project):
    assert (run(), project.take_calls()) == (answers("1"), 3)
    project.write("prompt.txt", "2")
    _, repeat = expect_stop(lambda: run(["new", *ITEMS]))
    assert project.take_calls() == 0
    assert (run(take_over=repeat), project.take_calls()) == (answers("2"), 3)
    project.write("prompt.txt", "3")
    keep, _ = expect_stop(lambda: run(take_over=repeat))
    assert run(take_over=keep) == run() == answers("2")
    project.write("prompt.txt", "1")
    assert (run(), project.take_calls()) == (answers("1"), 0)


@pytest.mark.parametrize("kind", ["async", "batches", "loop", "startup"])
def test_paid_step_stops_until_the_user_keeps_or_repeats_its_results(server, project, kind):
    check_choices(functools.partial(run_paid, kind, server, project), project)


@pytest.mark.slow
@pytest.mark.posix
@pytest.mark.parametrize("kind", ["async", "loop"])
def test_paid_step_stops_on_a_ring(ring, project, kind):
    check_choices(functools.partial(run_paid, kind, ring, project), project)


def test_version_keeps_results_after_an_edit(server, project):
    run_paid("loop", server, project, version="1")
    project.write("prompt.txt", "2")
    assert run_paid("loop", server, project, version="1") == answers("1")
    assert project.take_calls() == 3


def test_step_without_limits_repeats_its_calls_and_names_the_file(server, project):
    rows = server.read([{"text": item} for item in ITEMS], options=Options(cache=True))
    asked = rows.with_column("answer", project.ask, "text")
    asked.collect()
    project.write("prompt.txt", "2")
    assert re.search(r"so 3 calls\n.*prompt.txt' has changed", str(asked.estimate()))
    assert "prompt.txt' has changed" in str(asked.explain())
    run = asked.start()
    assert [row["answer"] for row in run.result()] == answers("2")
    assert "prompt.txt' changed" in run.report.cache


def test_estimate_offers_the_codes_without_a_call(server, project):
    run_paid("async", server, project)
    project.write("prompt.txt", "2")
    estimate = server.read(ITEMS, options=Options(cache=True)).map(project.ask_async).estimate()
    assert estimate[0].calls == 3
    keep = re.findall(r'prompt.txt.*?take_over="(\w+)"', str(estimate))
    assert run_paid("async", server, project, take_over=keep) == answers("1")
    assert project.take_calls() == 3


@pytest.mark.parametrize("is_loop", [False, True])
def test_lookup_stops_for_a_deleted_output_even_if_errors_are_skipped(server, project, is_loop):
    def render(item):
        return project.write(f"{item}.out", project.ask(item))

    def run(**arguments):
        options = Options(cache=Cache(**arguments), on_bad_record="skip:3")
        if is_loop:
            return [*server.map(render, ITEMS, retry=1, default=None, options=options)]
        return server.read(ITEMS, options=options).map(render, retry=1, default=None).collect()

    paths = run()
    os.remove(paths[1])
    _, repeat = expect_stop(run, "b.out' is missing")
    assert project.take_calls() == 3
    assert run(take_over=repeat) == run() == paths
    assert (Path(paths[1]).read_text(), project.take_calls()) == ("1b", 1)


@pytest.mark.parametrize("is_batch", [False, True])
def test_edit_repeats_only_the_item_that_names_the_file(server, project, is_batch):
    def read(row):
        text = project.read(*row)
        take_time(0.01)
        return text

    rows = [(project.write(f"{number}.txt", "old"),) for number in range(8)]
    items = server.read(rows, options=Options(cache=True))
    if is_batch:
        texts = items.map_batches(lambda batch: [*map(read, batch)], 8, per_item=True, retry=1)
    else:
        texts = items.map(read, concurrency=8)
    assert (texts.collect(), project.take_calls()) == (["old"] * 8, 8)
    project.write("0.txt", "new")
    assert (texts.collect(), project.take_calls()) == (["new"] + ["old"] * 7, 1)


def test_label_that_is_a_folder_by_chance_stops_nothing(project, monkeypatch):
    monkeypatch.chdir(project.folder)
    Path("docs").mkdir()
    project.write("prompt.txt", "doc")
    with ServerInterface("inline", quiet=True) as server:
        for text in ("old", "edited"):
            project.write("docs/page", text)
            assert run_paid("loop", server, project, ["s"]) == ["docs"]
    assert project.take_calls() == 1


LOADED = {}


def test_call_depends_on_a_file_that_a_running_call_has_loaded(project):
    def ask(item):
        # The first call loads the prompt, and finishes after the second one.
        if item == "a":
            LOADED["prompt"] = project.read("prompt.txt")
        eventually(lambda: "prompt" in LOADED)
        used = LOADED.setdefault("used", threading.Event())
        if item == "a":
            used.wait()
            take_time(0.05)
        used.set()
        return LOADED["prompt"] + item

    with ServerInterface("embedded", slots=1, quiet=True) as server:

        def run(items):
            return server.read(items, options=Options(cache=True)).map(ask, concurrency=2).collect()

        assert run(["a", "b"]) == ["1a", "1b"]
        (project.folder / "prompt.txt").unlink()
        expect_stop(lambda: run(["b"]))


def test_copy_of_a_project_repeats_nothing(project, tmp_path_factory, monkeypatch):
    relative = Project(Path())
    copy = tmp_path_factory.mktemp("copy")
    shutil.copytree(project.folder, copy, copy_function=shutil.copy, dirs_exist_ok=True)
    for folder, calls in ((project.folder, 3), (copy, 0)):
        monkeypatch.chdir(folder)
        with ServerInterface("embedded", slots=1, quiet=True) as server:
            assert run_paid("async", server, relative, values=str(copy)) == answers("1")
        assert relative.take_calls() == calls


@pytest.mark.slow
@pytest.mark.posix
def test_loop_on_a_ring_uses_the_files_that_only_the_nodes_see(ring, project, monkeypatch):
    paths = [project.write(f"{item}.txt", item) for item in ITEMS]
    stat = os.stat

    def hide(path, **arguments):
        return stat(f"{path}.hidden" if str(path) in paths else path, **arguments)

    def run(**limits):
        return [*ring.map(project.read, paths, retry=1, options=Options(cache=True), **limits)]

    monkeypatch.setattr(os, "stat", hide)
    assert run() == run() == run(calls_max=0) == ITEMS
    project.write("b.txt", "edited")
    assert (run(), project.take_calls()) == (["a", "edited", "c"], 4)
    # A node cannot know whether the file was deleted, or is only on another node.
    os.remove(paths[0])
    expect_stop(run, "a.txt' is missing")
    assert project.take_calls() == 0
