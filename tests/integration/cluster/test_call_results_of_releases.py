"""The answers of a release are found, and are offered after a new key or a move."""

import re

import pytest
from releases import Versions, for_releases_since

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

SCRIPT = """
import functools, os, sys, warnings
from map_reduce import Cache, Options, ServerInterface

def ask(text, key, model, cache=None):
    with open("calls.log", "a") as log:
        print(text, file=log)
    return model

def run(key, model, way):
    os.environ["SERVICE_API_KEY"] = key
    function = functools.partial(ask, key=key, model=model, cache=Cache(values=1))
    cache = {"take_over": os.environ["CODE"]} if "CODE" in os.environ else {}
    if way != "step":
        cache["version"] = way
    step = {"step": {"version": "1"}, "calls": {"retry": 2}}[way]
    items = server.read(["a"], options=Options(cache=Cache(**cache)))
    assert items.map(function, **step).collect() == [model]

open("calls.log", "w").close()
with ServerInterface("embedded", slots=1, quiet=True) as server:
    with warnings.catch_warnings(record=True) as said:
        for arguments in sys.argv[1:]:
            run(*arguments.split())
print(len(open("calls.log").readlines()), *(warning.message for warning in said))
"""


@for_releases_since("0.3.0")
def test_old_release_results_are_reused_and_offered_after_secret_changes(tmp_path, release):
    ways = ["calls"] if release == "0.3.0" else ["step", "calls"]
    versions = Versions(tmp_path)
    uses = "first-key-0123 small", "first-key-0123 large", "second-key-0123 small"
    stored = [f"{use} {way}" for way in ways for use in uses]
    assert versions.script(release, SCRIPT, *stored).split()[0] == str(len(stored))
    new = [f"third-key-0123 {model} {way}" for way in ways for model in ("small", "large")]
    said = versions.script(None, SCRIPT, *stored, *new)
    assert said.split()[0] == str(len(new)), "only the new key makes calls"
    assert "only the value of a secret variable" in said
    files = [path for path in (tmp_path / "cache").rglob("*") if path.is_file()]
    assert files
    assert not [path for path in files if b"-key-0123" in path.read_bytes()]


def test_moved_project_gets_hint_to_reuse_results_of_old_release(tmp_path, monkeypatch):
    versions, use = Versions(tmp_path), "first-key-0123 small step"
    assert versions.script("0.4.0", SCRIPT, use) == "1"
    versions.home = versions.home.rename(tmp_path / "moved")
    error = versions.run(None, "-W", "error::UserWarning", "script.py", use, status=1)
    assert "the project's folder has changed" in error
    monkeypatch.setenv("CODE", re.search(r'take_over="(\w+)"', error)[1])
    assert versions.run(None, "script.py", use).strip() == "0"
