"""Which steps show an effect that a later step could need."""

import decimal
import functools
import glob
import logging
import os
import random
import shutil
import zipfile
from dataclasses import dataclass
from pathlib import Path
from random import seed as reseed
from types import SimpleNamespace

import pytest

from map_reduce.client.pipeline.planning.step_code import can_be_slow, can_run_ahead
from map_reduce.plan import plan

INDEX = logging.Manager(None)


@dataclass
class Page:
    number: int


class Document:
    def __init__(self, path):
        self.path = path

    def list_pages(self):
        return glob.glob(self.path)


class SeedingDocument(Document):
    def list_pages(self):
        random.seed(self.path)
        return [1, 2]


def list_members(path):
    names = []
    with zipfile.ZipFile(path) as archive:
        for member in archive.infolist():
            if not member.is_dir():
                names.append({"name": member.filename, "page": Page(len(names) if names else 0)})
    names.sort(key=lambda row: row["name"])
    return names


def report(path):
    print("listing", os.path.basename(path), flush=True)
    logging.getLogger(__name__).info("listing %s", path)
    return os.listdir(path)


def count_suffixes(folder):
    counts = {}
    for name in os.listdir(folder):
        suffix = Path(name).suffix
        counts[suffix] = counts.get(suffix, 0)
        counts[suffix] += 1
    return [*counts.items()]


@functools.cache
def get_client():
    return SimpleNamespace(headers={})


def set_header(path):
    get_client().headers["document"] = path
    return [1, 2]


def extend_header(path):
    client = get_client()
    client.headers[path] += "/"
    return [1, 2]


def start_with_a_bare_call(_):
    reseed()
    return [1, 2]


def seed(path):
    random.seed(path)
    return [1, 2]


def copy_to_scratch(path):
    shutil.copy(path, dst=f"scratch{os.getpid()}")
    return [1, 2]


def write_scratch(path):
    with open("scratch", "w") as file:
        file.write(path)
    return [1, 2]


def set_precision(path):
    decimal.getcontext().prec = len(path)
    return [1, 2]


def set_variable(path):
    os.environ["DOCUMENT"] = path
    return [1, 2]


def add_to_index(path):
    INDEX.add(path)
    return [1, 2]


def unpack_arguments(path):
    os.chdir(*[path])
    return [1, 2]


@functools.cache
def get_settings():
    return {}


def fill_memoized_value(path):
    settings = get_settings()
    settings["path"] = path
    return [1, 2]


def pause(path):
    with open(path) as file:
        yield from file


@pytest.mark.parametrize(
    "function",
    [
        os.listdir,
        list_members,
        report,
        count_suffixes,
        lambda folder: sorted(path for path in Path(folder).iterdir() if path.is_file()),
        lambda path: Document(path).list_pages(),
    ],
)
def test_step_that_uses_libraries_for_their_results_can_run_ahead(function):
    assert can_run_ahead([plan.FlatMapItems(function)])


@pytest.mark.parametrize(
    "function",
    [
        seed,
        copy_to_scratch,
        write_scratch,
        set_precision,
        set_variable,
        set_header,
        extend_header,
        start_with_a_bare_call,
        add_to_index,
        unpack_arguments,
        fill_memoized_value,
        lambda path: range(len(shutil.copy(path, f"scratch{os.getpid()}"))),
        lambda path: pause(path),
        lambda path: [*seed(path)],
        lambda path: SeedingDocument(path).list_pages(),
    ],
)
def test_step_with_an_effect_cannot_run_ahead(function):
    assert not can_run_ahead([plan.FlatMapItems(function)])
    assert not can_run_ahead([plan.MapItems(function), plan.FlatMapItems(list)])


@pytest.mark.parametrize(
    ("function", "expected"),
    [
        (lambda number: number + 1, False),
        (lambda number: sum(one * one for one in range(number)), True),
        (lambda path: os.stat(path), True),
    ],
)
def test_loops_and_libraries_can_be_slow(function, expected):
    assert can_be_slow([plan.MapItems(function)]) is expected
