"""``version=`` keeps cached results across code edits, and a warning lists the ignored changes."""

import importlib
import sys
import uuid
import warnings
from contextlib import contextmanager
from functools import partial

import pytest

from map_reduce import Cache, Options, reducers
from map_reduce.errors import ConfigError, MapReduceWarning
from map_reduce.fingerprints import fingerprint
from map_reduce.shipping import script
from map_reduce.shipping.unpicklable import hint_for_function

pytestmark = [pytest.mark.long, pytest.mark.workers]

CACHE = Options(cache=True)

ASK = "def ask(text): return PROMPT + text"


@pytest.fixture
def version():
    return uuid.uuid4().hex


def define(code=ASK, **values):
    """Execute ``code`` as a script with the given globals, and return its last definition."""
    namespace = {"__name__": "__main__", **values}
    exec(code, namespace)
    return [*namespace.values()][-1]


@contextmanager
def warning_of(*patterns):
    """Expect exactly one warning for each pattern."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield
    texts = [str(one.message) for one in caught if one.category is MapReduceWarning]
    assert len(texts) == len(patterns), texts
    for text, pattern in zip(texts, patterns, strict=True):
        assert pattern in text


def test_edited_function_reuses_cache_and_warns_until_version_changes(read, version):
    def run(prompt, version):
        asked = read(["a"], options=CACHE).map(define(PROMPT=prompt), version=version)
        return asked.sort().collect()

    with warning_of():
        assert run("old ", version) == ["old a"]
    for _ in range(2):
        with warning_of("`PROMPT` has changed since results were stored in the cache, but the ver"):
            assert run("new ", version) == ["old a"]
    with warning_of():
        assert run("old ", version) == ["old a"]
        assert run("new ", version + "2") == ["new a"]


@pytest.mark.parametrize("method", ["map", "map_batches"])
def test_editing_item_class_does_not_repeat_calls(read, calls, version, method):
    ask = calls.wrap("ask")
    for word in "old", "new":
        review = define(f"class Review(int):\n def show(self): return '{word}'")
        asked = getattr(read([review(1)], options=CACHE), method)(ask, version=version)
        assert asked.map(lambda one: one.show()).collect() == [word]
    assert calls.count("ask") == 1


def test_seeded_step_makes_calls_only_for_new_items_or_new_seed(read, calls, version):
    def count_calls(texts):
        texts.map(ask, version=version).collect()
        return calls.count("ask")

    ask, seeded = calls.wrap("ask"), Options(cache=True, seed=1)
    assert count_calls(read(["a", "b"], options=seeded)) == 2
    assert count_calls(read(["new", "a", "b"], options=seeded).filter(bool)) == 3
    assert count_calls(read(["a", "b"], options=Options(cache=True, seed=2))) == 5


def test_editing_other_steps_does_not_repeat_versioned_calls(read, calls, version):
    ask = partial(calls.wrap("ask", lambda text, model: text.upper()), "cat")
    texts = read(["a", "", "b"], options=CACHE)
    declared = read(["a", "", "b"], options=Options(cache=Cache(values=1)))
    assert texts.map(ask, version=version).map(len).sort().collect() == [3] * 3
    assert texts.filter(bool).map(ask, version=version).map(min).sort().collect() == ["A"] * 2
    with warning_of("the declared values have changed"):
        declared.map(ask, version=version).collect()
    assert calls.count("ask") == 3


@pytest.mark.parametrize("method", ["filter", "flat_map", "map_batches", "server.map"])
def test_each_method_takes_a_version(server, method, version):
    def run(answer):
        ask = define("def ask(*items): return ANSWER", ANSWER=answer)
        if method == "server.map":
            return [*server.map(ask, "a", "b", options=CACHE, version=version)]
        return getattr(server.read(["a"], options=CACHE), method)(ask, version=version).collect()

    first = run([1])
    with warning_of("`ANSWER` has changed"):
        assert run([]) == first


def test_editing_function_without_cached_results_does_not_warn(read, version):
    texts = read(["a"], options=CACHE)
    with pytest.raises(TypeError):
        texts.map(define(PROMPT=None), version=version).collect()
    with warning_of():
        for _ in range(2):
            assert texts.map(define(PROMPT="b"), version=version).collect() == ["ba"]


def test_two_projects_share_no_results(read, version, monkeypatch):
    def run(project, prompt):
        monkeypatch.setattr(fingerprint, "project_folder", lambda: project)
        asked = read(["a"], options=CACHE).map(define(PROMPT=prompt), version=version)
        return asked.sort().collect()

    assert run("/moods", "mood of ") == ["mood of a"]
    with warning_of("`PROMPT`"):
        assert run("/moods", "topic of ") == ["mood of a"]
    with warning_of("folder has changed from /moods; `PROMPT` has changed"):
        for _ in range(2):
            assert run("/topics", "topic of ") == ["topic of a"]


def test_different_functions_with_same_name_and_version_are_rejected(read, version):
    first, second = (define(PROMPT=prompt) for prompt in "xy")
    steps = read(["a"], options=CACHE).map(first, version=version).map(second, version=version)
    with pytest.raises(ConfigError, match="give the steps different versions"):
        steps.collect()


def test_invalid_version_is_rejected_and_version_without_cache_warns(read):
    with pytest.raises(ConfigError, match=r"version must be .*, got 1\.5"):
        read([1]).map(abs, version=1.5)
    with warning_of("Options(cache=True)"):
        read([1]).map(abs, version=1).collect()


def test_cache_version_warns_once_about_all_edited_steps(read, version):
    def run(prompt, parse):
        texts = read(["a"], options=Options(cache=Cache(version=version)))
        parse = define(f"def parse(text): return {parse}")
        return texts.map(define(PROMPT=prompt), retry=2).map(parse).sort().collect()

    assert run("old ", "text") == ["old a"]
    with warning_of("`parse` has changed; `PROMPT` has changed since"):
        assert run("new ", "text[0]") == ["old a"]


@pytest.mark.parametrize("retry", [None, 2])
def test_cache_version_warns_about_edited_function_in_job(server, version, retry):
    def run(value):
        pair = define("def pair(_, item): return [(item, VALUE)]", VALUE=value)
        options = Options(cache=Cache(version=version), retry=retry)
        return server.startup(["a"], pair, reducers.first, options=options).result()

    run(1)
    with warning_of("`VALUE` has changed"):
        assert run(2) == {"a": 1}


def test_versioned_functools_partial_is_not_called_again_after_adding_step(read, calls, version):
    ask = partial(calls.wrap("ask", max), "b")
    texts = read(["a"], options=Options(cache=Cache(version=version)))
    assert texts.map(ask, retry=2).collect() == texts.filter(bool).map(ask, retry=2).collect()
    assert calls.count("ask") == 1


def test_client_object_that_prevents_caching_warns_before_first_call(
    read, calls, version, tmp_path, monkeypatch, request
):
    code = "import ssl\nclient = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)\n"
    code += "def ask(text): return client.check_hostname"
    (tmp_path / "paid_service.py").write_text(code)
    monkeypatch.syspath_prepend(tmp_path)
    service = importlib.import_module("paid_service")
    request.addfinalizer(partial(sys.modules.pop, "paid_service"))
    texts, ask = read(["a"], options=CACHE), calls.wrap("ask", service.ask)
    with warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        with pytest.raises(MapReduceWarning, match=r"`paid_service\.client` cannot.*@per_worker"):
            texts.map(ask, retry=2).collect()
        assert calls.count("ask") == 0
        for _ in range(2):
            assert texts.map(ask, version=version).sort().collect() == [True]
    assert calls.count("ask") == 1


def test_hint_for_global_client_object_suggests_per_worker(monkeypatch):
    monkeypatch.setattr(script, "find_expression", lambda name: "Client()")
    advice = hint_for_function("ask uses the global 'client' (Client)")
    assert "@per_worker\n    def client():\n        return Client()" in advice
