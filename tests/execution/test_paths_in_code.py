"""The files that a function's code names count for its results, but its logs and outputs do not."""

import argparse
import functools
import io
import json
import os
import pickle
from pathlib import Path
from typing import NamedTuple

import numpy as np
import pandas as pd
import pytest
from pyarrow.parquet import read_table

from map_reduce.execution.files.function_code import FunctionCode
from map_reduce.migrations.wrong_call_results import describe_unrecorded_files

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


def load_assigned_keys():
    weights = {}
    weights["a"] = 1
    return [load(f"models/{name}.bin") for name in weights]


@pytest.mark.parametrize(
    ("function", "path"),
    [
        (lambda: [load(f"models/{name}.bin") for name in {"a": 1, "c": 2}], "models/a.bin"),
        (lambda: [load(f"models/{name}.bin") for name in dict(a=1, c=2)], "models/a.bin"),  # noqa: C408
        (load_assigned_keys, "models/a.bin"),
        (lambda: [load(f"{name}/a.bin") for name in {"models": 1, "c": 2}], "models/a.bin"),
        (lambda: [load(f"{name}.txt") for name in {"notes": 1, "c": 2}], "notes.txt"),
        (lambda: [read_table(name) for name in {"output": 1, "c": 2}], "output"),
    ],
)
def test_path_that_is_built_from_the_key_of_a_dict_is_found(function, path):
    Path("output").touch()
    assert [*map(Path, FunctionCode(function).list_paths())] == [Path(path)]


def test_keys_of_a_variable_count_for_a_set_up():
    weights = {"notes.txt": 1}
    code = FunctionCode(lambda: [*map(read_table, weights)], is_set_up=True)
    assert code.list_paths() == ["notes.txt"]


async def request_after_awaiting(text):
    return {"models": await text, "output": 1}


@pytest.mark.parametrize(
    "request_",
    [
        lambda ask, text: ask({"models": text, "output": 1}),
        lambda ask, text: ask({"models": text}),
        lambda ask, text: ask({"models": text.strip() if text else None, **ask.defaults}),
        lambda ask, text: ask({"models": [{"output": word} for word in text], text: 1}),
        request_after_awaiting,
    ],
)
def test_keys_of_a_request_are_not_paths(request_):
    Path("output").touch()
    code = FunctionCode(request_, is_set_up=True)
    assert (code.list_paths(), code.list_folders()) == ([], [])


@pytest.mark.parametrize(
    "request_",
    [
        lambda ask, text: ask({text: "models"}),
        lambda ask, text: ask({text: "models", ask: 1}),
        lambda ask, text: ask("models", {text: 1}),
        lambda ask, text: ask("models", text, {text: 1}),
        lambda ask, text: {ask("models"): text},
        lambda ask, text: {text: ask("models", text), ask: text},
    ],
)
def test_values_and_arguments_beside_a_dict_are_paths(request_):
    assert FunctionCode(request_, is_set_up=True).list_folders() == ["models"]


def read_label(response):
    return response.read()


@pytest.mark.parametrize(
    ("function", "can_read"),
    [
        (lambda response: json.load(response)["label"], False),
        (lambda response: pickle.load(response), False),
        (lambda data: np.load(io.BytesIO(data)), False),
        (lambda response: read_label(response), False),
        (lambda ask, row: ask(row["read_count"], read_timeout=9) == "open", False),
        (lambda ask: ask("models"), False),
        (lambda tool, name: tool(FOLDER / name), True),
        (lambda tool, name: tool(f"models/{name}"), True),
        (lambda name: json.load(name.open()), True),
        (lambda name: json.loads(name.read_text()), True),
        (lambda name: np.load(io.BytesIO(name.read_bytes())), True),
        (lambda name: np.load(name), True),
        (lambda name: pd.read_csv(name), True),
    ],
)
def test_old_results_are_doubted_only_if_the_code_opens_files(function, can_read):
    assert bool(describe_unrecorded_files(function)) == can_read
