"""A paid step does not pay again without consent because a path has moved with its project."""

import os
import re
import sys
from functools import partial
from pathlib import Path

import pytest

from map_reduce import Cache, Options, ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.pickling.ownership import project_folder

pytestmark = pytest.mark.filterwarnings("ignore:.* starts over")


def ask(prompt, model, item):
    with open(os.environ["PAID_LOG"], "a") as log:
        log.write("x")
    return Path(str(prompt).removeprefix("file:")).read_text() + item


def in_pipeline(server, function, cache):
    return server.read(["a"], options=Options(cache=cache)).map(function, retry=1).collect()


def in_loop(server, function, cache):
    return [*server.map(function, ["a"], retry=1, options=Options(cache=cache))]


@pytest.fixture
def run(tmp_path, monkeypatch):
    """Yield a function that moves the project, and returns the number of calls of a run there."""
    log = tmp_path / "paid.log"
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    monkeypatch.setenv("PAID_LOG", str(log))
    (tmp_path / "project-1/src").mkdir(parents=True)
    for name in "prompt.txt", "src/prompt.txt":
        (tmp_path / "project-1" / name).write_text("Say ")

    def run(number, locate, start=in_pipeline, model="/models/small", take_over=()):
        folder = next(tmp_path.glob("project-*")).rename(tmp_path / f"project-{number}") / "src"
        monkeypatch.setattr(
            sys.modules["__main__"], "__file__", str(folder / "main.py"), raising=False
        )
        monkeypatch.setattr(sys.modules["__main__"], "__spec__", None)
        project_folder.cache_clear()
        monkeypatch.chdir(folder)
        log.write_text("")
        with ServerInterface("inline", quiet=True) as server:
            function = partial(ask, locate(folder), model)
            assert start(server, function, Cache(take_over=take_over)) == ["Say a"]
        return len(log.read_text())

    yield run
    project_folder.cache_clear()


def beside_script(folder):
    return folder / "prompt.txt"


@pytest.mark.parametrize(
    ("locate", "start"),
    [
        (beside_script, in_pipeline),
        (lambda folder: str(folder.parent / "prompt.txt"), in_pipeline),
        (lambda folder: f"file:{folder}/prompt.txt", in_loop),
    ],
)
def test_moved_path_stops_a_paid_step_until_the_user_consents(run, locate, start):
    assert run(1, locate, start) == 1
    with pytest.raises(ConfigError, match="project-1") as stopped:
        run(2, locate, start)
    assert run(1, locate, start) == 0
    [code] = re.findall(r'take_over="(\w+)"', str(stopped.value))
    assert run(2, locate, start, take_over=code) == 1
    assert run(2, locate, start) == 0
    with pytest.raises(ConfigError, match="project-2"):
        run(3, locate, start, take_over=code)


def test_relative_path_keeps_the_results(run):
    assert [run(number, lambda _: "prompt.txt") for number in (1, 2)] == [1, 0]


@pytest.mark.parametrize("number", [1, 2])
@pytest.mark.parametrize("model", ["/models/large", "large"])
def test_other_value_is_a_new_computation(run, number, model):
    assert run(1, beside_script) == 1
    assert run(number, beside_script, model=model) == 1
