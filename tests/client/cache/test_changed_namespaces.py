"""A run warns if it loses its cached results only because a global namespace has changed."""

import argparse
import dataclasses
import types
import uuid
import warnings
from pathlib import Path

import pytest

from map_reduce import Cache, Options, ServerInterface
from map_reduce.client.cache import lookup
from map_reduce.errors import MapReduceWarning

pytestmark = pytest.mark.long

CODE = "def scale(number): return number * args.k"


@dataclasses.dataclass
class Settings:
    k: int
    output: str


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded") as server:
        yield server


@pytest.fixture
def warnings_of(server):
    name = uuid.uuid4().hex
    options = Options(cache=Cache(values=name))

    def run(args, code=CODE, items=(1, 2), is_new_process=True, **limits):
        if is_new_process:
            lookup._KEYS_RUN_IN_PROCESS.clear()
        script = {"__name__": "__main__", "args": args}
        exec(code, script)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", MapReduceWarning)
            steps = server.read([*items], options=options).map(script["scale"], **limits)
            steps.start(name=name).result()
        return [str(one.message) for one in caught if one.category is MapReduceWarning]

    return run


@pytest.mark.parametrize("limits", [{}, {"retry": 1}], ids=["no calls", "calls"])
@pytest.mark.parametrize("kind", [argparse.Namespace, types.SimpleNamespace, Settings, dict])
def test_warning_names_the_global_and_the_remedy_once(warnings_of, kind, limits):
    code = CODE.replace(".k", "['k']") if kind is dict else CODE
    assert warnings_of(kind(k=2, output="a"), code, **limits) == []
    [text] = warnings_of(kind(k=2, output="b"), code, **limits)
    assert "`args` has changed" in text
    assert "copy the field to its own variable" in text
    assert "functools.partial" in text
    for output in "ba":
        assert warnings_of(kind(k=2, output=output), code, **limits) == []


@pytest.mark.parametrize(
    "change",
    [{"code": CODE + " + 1"}, {"items": (3, 4)}, {"is_new_process": False}],
    ids=["code edit", "other input", "sweep"],
)
def test_no_warning_if_there_is_another_reason(warnings_of, change):
    warnings_of(Settings(2, "a"))
    assert warnings_of(Settings(2, "b"), **change) == []


@pytest.mark.parametrize("values", [(1, 2), ("a", "b"), (Path("a"), Path("b"))], ids=repr)
def test_no_warning_for_a_plain_value(warnings_of, values):
    for value in values:
        assert warnings_of(value, "def scale(number): return args") == []
