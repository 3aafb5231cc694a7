"""The files that a function's code names count for its results, but its logs and outputs do not."""

import argparse
import functools
import os
from pathlib import Path
from typing import NamedTuple

import pytest

from map_reduce.execution.files.function_code import FunctionCode

FOLDER = Path("models")
SETTINGS = {"weights": "models/a.bin", "input": "notes.txt"}
ARGUMENTS = argparse.Namespace(weights="models/a.bin", input="notes.txt")


class Model(NamedTuple):
    weights: str
    input: str = "notes.txt"

    def __call__(self):
        return load(self.weights)


def load(path):
    return path


@functools.cache
def load_once(name="a.bin"):
    return load(FOLDER / name)


def write_notes():
    os.makedirs(FOLDER, exist_ok=True)
    with open("notes.txt", "a") as file:
        file.write(load("run.log"))


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("WEIGHTS", "models/a.bin")
    FOLDER.mkdir()
    for name in "models/a.bin", "models/b.bin", "notes.txt", "run.log":
        Path(name).touch()


@pytest.mark.parametrize("is_set_up", [False, True])
@pytest.mark.parametrize(
    "function",
    [
        lambda: load("models/a.bin"),
        lambda: load(FOLDER / "a.bin"),
        lambda: load(os.path.join("models", "a.bin")),
        lambda: load(f"{FOLDER}/a.bin"),
        lambda name="a": load(f"models/{name}.bin"),
        lambda: load(SETTINGS["weights"]),
        lambda: load(ARGUMENTS.weights),
        lambda: load(os.environ["WEIGHTS"]),
        lambda: load_once(),
        functools.partial(load, "models/a.bin"),
        Model("models/a.bin"),
    ],
)
def test_named_file_is_found(function, is_set_up):
    paths = FunctionCode(function, is_set_up=is_set_up).list_paths()
    assert [*map(Path, paths)] == [FOLDER / "a.bin"]


def test_whole_folder_counts_only_for_a_set_up():
    assert FunctionCode(lambda: load(FOLDER), is_set_up=True).list_paths() == ["models"]
    assert FunctionCode(lambda name: load(FOLDER / name)).list_paths() == []


def test_outputs_logs_and_the_working_folder_do_not_count():
    assert FunctionCode(lambda: load(".") and write_notes(), is_set_up=True).list_paths() == []


def test_keys_and_keyword_names_are_not_paths():
    Path("output").touch()
    code = FunctionCode(lambda ask, text: ask(models=text)["output"])
    assert (code.list_paths(), code.list_folders()) == ([], [])
    assert FunctionCode(lambda row: load("output") + row["output"]).list_paths() == ["output"]
    assert FunctionCode(lambda store: store["notes.txt"]).list_paths() == ["notes.txt"]
