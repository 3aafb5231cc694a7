"""If a secret or another variable changes, a warning explains how to reuse the cached results."""

import re
import uuid
import warnings
from contextlib import contextmanager
from functools import partial

import pytest

from map_reduce import Cache, Options, reducers
from map_reduce.errors import CallLimitError, ConfigError, MapReduceWarning
from map_reduce.fingerprints import fingerprint, fingerprint_code

CACHE = Options(cache=True)
KEYS = "first-key-0123456789", "another-key-9876543210"


def ask(*items, log, **settings):
    with open(log, "a") as file:
        file.write("ask\n")
    return [(settings.get("model", "small"), 1)]


class Client:
    def __init__(self, log, **settings):
        self.log = log
        vars(self).update(settings)

    def __call__(self, *items):
        return ask(*items, **vars(self))


def enclose(log, key):
    def ask_with_key(*items):
        return ask(*items, log=log, key=key)

    return ask_with_key


@pytest.fixture
def version():
    return uuid.uuid4().hex


@contextmanager
def noted_warnings():
    texts = []
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        yield texts
    texts += (str(one.message) for one in caught if one.category is MapReduceWarning)


def find_code(text):
    return re.search(r'take_over="(\w+)"', text)[1]


@pytest.fixture(params=["map", "map_batches", "server.map", "plain step", "job", "job with calls"])
def run(request, server, version):
    """Return a helper that runs a function on one item, through each API that accepts a version."""

    def run(function, take_over=()):
        way, options = request.param, Options(cache=Cache(take_over=take_over))
        if way == "server.map":
            return [*server.map(function, "a", "b", options=options, version=version)]
        if way.startswith("map"):
            items = server.read(["a"], options=options)
            return getattr(items, way)(function, version=version).sort().collect()
        cache = Cache(version=version, take_over=take_over)
        options = Options(cache=cache, retry=2 if way == "job with calls" else None)
        if way == "plain step":
            return server.read(["a"], options=options).map(function).sort().collect()
        return server.startup(["a"], function, reducers.first, options=options).result()

    return run


@pytest.mark.long
@pytest.mark.parametrize(
    "bind",
    [
        lambda key: partial(ask, key),
        lambda key: partial(ask, headers={"Authorization": f"Bearer {key}".encode()}),
        lambda key: Client("log", key=key, **dict.fromkeys("abcdefghijklmnopq")),
        lambda key: Client("log", key=key).__call__,
        lambda key: enclose("log", key),
        lambda key: lambda item, key=key: item,
    ],
    ids=["positional", "in a header", "large object", "method", "closure", "default"],
)
def test_changed_secret_value_is_distinguished_from_other_changes(bind, monkeypatch):
    def name(key, variable="SERVICE_API_KEY"):
        with monkeypatch.context() as patch:
            patch.setenv(variable, key)
            found = fingerprint_code({"map": bind(key)}, Cache(version=1), is_of_step=True).name
        return found.digest, found.code

    assert name(KEYS[0]) == name(KEYS[1])
    assert name(KEYS[0]) != name(KEYS[0], "OTHER_ACCOUNT_API_KEY")
    assert name(KEYS[0], "MODEL") != name(KEYS[1], "MODEL")


@pytest.mark.parametrize(
    "template",
    [
        "pg://me:{password}@{place}/shop",
        "pg://{place}:{password}@host/shop",
        "pg://host/shop?password={password}&schema={place}",
        "https://{password}@host/shop?schema={place}",
        "host={place} password={password} user=me",
    ],
)
def test_fingerprint_of_secret_url_ignores_only_its_password(template, monkeypatch):
    def name(place, password):
        address = template.format(place=place, password=password)
        monkeypatch.setenv("DATABASE_URL", address)
        return fingerprint_code({"map": partial(ask, address)}, Cache(version=1)).name.digest

    assert name("live", "old") == name("live", "new")
    assert name("live", "old") != name("test", "old")


def test_take_over_is_remembered_in_later_runs(server, calls, version, monkeypatch):
    def run_with(key, take_over=()):
        monkeypatch.setenv("SERVICE_API_KEY", key)
        items = server.read(["a"], options=Options(cache=Cache(take_over=take_over)))
        items.map(partial(ask, log=calls.path, key=key), version=version).collect()

    run_with(KEYS[0])
    with warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        with pytest.raises(MapReduceWarning) as offer:
            run_with(KEYS[1])
    run_with(KEYS[1], find_code(str(offer.value)))
    run_with(KEYS[1])
    assert calls.count("ask") == 1


@pytest.mark.long
def test_results_cached_under_old_secret_are_reused_only_with_take_over(run, calls, monkeypatch):
    """Reuse is not automatic, because the secret could be a salt that affects the results."""

    def run_with(key, take_over=()):
        monkeypatch.setenv("SERVICE_API_KEY", key)
        run(partial(ask, log=calls.path, key=key), take_over)

    with warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        run_with(KEYS[0])
        with pytest.raises(MapReduceWarning, match="only the value of a secret") as offer:
            run_with(KEYS[1])
        run_with(KEYS[1], code := find_code(str(offer.value)))
        run_with(KEYS[1])
        assert calls.count("ask") == 1
        with pytest.warns(MapReduceWarning, match="only the value of a secret"):
            run_with("a-third-key-0123456789", code)
    assert calls.count("ask") == 2


@pytest.mark.long
def test_take_over_code_applies_only_to_the_reported_change(run, calls):
    first = run(Client(calls.path, timeout=10))
    with warnings.catch_warnings():
        warnings.simplefilter("error", MapReduceWarning)
        with pytest.raises(MapReduceWarning, match="`timeout` of `Client` has changed") as offer:
            run(Client(calls.path, timeout=20))
    code = find_code(str(offer.value))
    with noted_warnings() as said:
        assert run(Client(calls.path, timeout=20), code) == first
        assert run(Client(calls.path, timeout=20)) == first
    assert (calls.count("ask"), said) == (1, [])
    with noted_warnings() as said:
        for _ in range(2):
            assert run(Client(calls.path, timeout=20, model="large"), code) != first
    assert calls.count("ask") == 2
    assert len(said) == 1
    assert "stored, the attribute `model` of `Client` has changed." in said[0]


@pytest.mark.long
def test_warning_suggests_take_over_after_project_is_moved(read, calls, version, monkeypatch):
    def plan(folder, options=CACHE, **limits):
        monkeypatch.setattr(fingerprint, "project_folder", lambda: folder)
        items = read(["a", "b", "c"], options=options)
        return items.map(partial(ask, log=calls.path), version=version, **limits)

    plan("/draft").collect()
    with noted_warnings() as said:
        estimate = plan("/final").estimate()
    assert [*estimate.warnings] == said
    assert "the project's folder has changed from /draft" in str(estimate)
    with pytest.warns(MapReduceWarning, match="/draft"), pytest.raises(CallLimitError):
        plan("/final", calls_max=1).collect()
    moved = plan("/final", Options(cache=Cache(take_over=find_code(said[0]))), calls_max=0)
    assert len(moved.collect()) == 3


def test_take_over_is_not_suggested_between_steps_of_same_run(read, calls, version):
    small, large = (partial(ask, log=calls.path, model=model) for model in ("small", "large"))
    first = read(["a"], options=CACHE).map(small, version=version)
    first.collect()
    with noted_warnings() as said:
        assert first.map(large, version=version).collect() == [[("large", 1)]]
    assert said == []


def test_invalid_take_over_code_is_rejected():
    with pytest.raises(ConfigError, match="must be the code from the warning"):
        Cache(take_over="../draft")
