"""A run warns, with the reason, if it cannot reuse the previous run's cached results."""

import os
import warnings
from functools import partial

import pytest

from map_reduce import Cache, Options, ServerInterface
from map_reduce.client.cache import call_keys
from map_reduce.errors import MapReduceWarning

pytestmark = pytest.mark.long


def simulate(seed, scale=1):
    return seed * scale if os.environ["SCRATCH_TOKEN"] else None


def other(seed):
    return seed


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded") as server:
        yield server


@pytest.fixture
def warnings_of(server, monkeypatch, request):
    def run(function, scratch="first-secret-value", **limits):
        monkeypatch.setenv("SCRATCH_TOKEN", scratch)
        options = Options(cache=Cache(values=request.node.name))
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always", MapReduceWarning)
            steps = server.read([1, 2], options=options).map(function, **limits)
            steps.start(name=request.node.name).result()
        return [str(one.message) for one in caught if one.category is MapReduceWarning]

    return run


@pytest.mark.parametrize("limits", [{"retry": 1}, {}], ids=["calls", "no calls"])
def test_warning_names_changed_environment_variable_but_not_its_value(warnings_of, limits):
    assert warnings_of(simulate, **limits) == []
    [text] = warnings_of(simulate, "second-secret-value", **limits)
    assert "starts over" in text
    assert "the environment variable SCRATCH_TOKEN has changed" in text
    assert ("version=" in text) == (not limits)
    assert "secret-value" not in text
    assert warnings_of(simulate, **limits) == []


def test_different_function_or_version_does_not_warn(warnings_of):
    for function, version in (simulate, None), (other, None), (other, "1"), (other, "2"):
        assert warnings_of(function, retry=1, version=version) == []


def test_changed_argument_warns_only_in_new_process(warnings_of, monkeypatch):
    for scale in 1, 2:
        assert warnings_of(partial(simulate, scale=scale), retry=1) == []
    monkeypatch.setattr(call_keys, "_KEYS_RUN_IN_PROCESS", set())
    [text] = warnings_of(partial(simulate, scale=3), retry=1)
    assert "the argument function 1 has changed" in text


def test_edited_prompt_warns_once_without_a_hint(warnings_of):
    texts = []
    for prompt in "first", "second", "second":
        script = {"__name__": "__main__", "PROMPT": prompt}
        exec("def ask(number): return PROMPT", script)
        texts += warnings_of(script["ask"], retry=1)
    [text] = texts
    assert text.endswith("but `PROMPT` has changed since then")


def add_prompt(number):
    return f"{os.environ['SCRATCH_PROMPT']} {number}"


def test_changed_variable_warns_even_if_input_and_action_differ(server, monkeypatch):
    options = Options(cache=True)
    monkeypatch.setenv("SCRATCH_PROMPT", "first")
    server.read([1], options=options).map(add_prompt, retry=1).collect()
    monkeypatch.setenv("SCRATCH_PROMPT", "second")
    with pytest.warns(MapReduceWarning, match="starts over.*SCRATCH_PROMPT"):
        server.read([1, 2], options=options).map(add_prompt, retry=1).count()


@pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")
@pytest.mark.parametrize("form", ["loop", "pipeline"])
def test_changed_columns_warn_before_first_call(server, form):
    options = Options(cache=True)

    def run(row, calls_max=1):
        limits = {"version": form, "calls_max": calls_max}
        if form == "loop":
            return list(server.map(other, [row], options=options, **limits))
        return server.read([row], options=options).map(other, **limits).collect()

    run({"id": 1, "text": "a"})
    with pytest.raises(MapReduceWarning, match=r"changed: 'label'.*with_column"):
        run({"id": 1, "text": "a", "label": 2}, calls_max=0)
    with pytest.warns(MapReduceWarning, match="their order"):
        run({"text": "a", "id": 1})
    run({"id": 2, "text": "b"})
