"""After an upgrade, cached work is never reused, and costly work is repeated only with consent.

The release's own code fills the cache.
"""

from __future__ import annotations

import json
import re
import shlex
from contextlib import nullcontext
from pathlib import Path
from typing import Any

import pytest
from releases import Versions

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

SCRIPT = """
import json, os, sys, time, warnings
from map_reduce import Cache, Options, ServerInterface, Source, errors, maps, origin, reducers

sys.path.append(os.path.abspath("../site-packages"))
from small_lexer import KEYWORD

address, *names = sys.argv[1:]
if os.path.exists("folder.txt"):
    os.environ["MR_CACHE_FOLDER"] = open("folder.txt").read()
LOG = os.path.abspath("calls.log")
CACHE = Options(cache=Cache(take_over=os.environ.get("CODES", "").split()))
PAID = Options(cache=CACHE.cache, retry=1)

def called(item):
    with open(LOG, "a") as log:
        print("call", file=log)
    time.sleep(0.003)
    return item

def ask(item):
    return called(item)

def ask_by_item(item):
    return called(item)

def pair(key, item):
    return [(called(item), 1)]

def read(items, options=CACHE):
    return server.read(items, options=options)

def job(items, function, options=CACHE, **arguments):
    handle = server.startup(items, function, reducers.sum, options=options, **arguments)
    return sorted(handle.result().items())

def by_item():
    return read([1, 2], Options(cache=Cache(per_item=True))).map(ask_by_item).collect()

def is_keyword(item):
    return called(item) is KEYWORD

def is_none(item):
    return called(item) is None and KEYWORD

def prompt(item):
    return called(item) * open("prompt.txt").read()

def document(item):
    return open(f"{called(item)}.md").read()

CASES = {
    "prompt": lambda: read([1]).map(prompt, retry=1).collect(),
    "prompt, version": lambda: read([1]).map(prompt, version="1").collect(),
    "column": lambda: read([{"n": 1}]).with_column("text", document, "n").collect(),
    "column without files": lambda: read([{"n": 1}]).with_column("m", called, "n").collect(),
    "step": lambda: read([1, 2]).map(called).sort().collect(),
    "version": lambda: read([1, 2], Options(cache=Cache(version="1"))).map(called).collect(),
    "by item": by_item,
    "loop": lambda: [*server.map(called, [3, 4], options=CACHE)],
    "job": lambda: job([1, 2], pair, name=f"job {os.getpid()}"),
    "source": lambda: read(Source(["ab"], lambda part: map(called, part), version=len)).collect(),
    "after a limit": lambda: read([5, 6]).map(ask, retry=1).limit(9).map(called).collect(),
    "preview by item": lambda: read([7], Options(cache=Cache(per_item=True))).map(called).take(1),
    "paid batches": lambda: read([8]).count_by().map_batches(ask, retry=1).collect(),
    "paid fold": lambda: (
        read([(1, 0.1)]).fold_by_key(lambda a, b: a * b).map(ask, retry=1).collect()
    ),
    "paid": lambda: read([1, 2]).map(ask, retry=1).count_by().sort().collect(),
    "paid loop": lambda: [*server.map(ask, [3, 4], options=CACHE, retry=1)],
    "paid job": lambda: job([3, 4], pair, PAID),
    "cheap": lambda: read([1, 2]).map(lambda n: n + 1).count_by().sort().collect(),
    "cheap job": lambda: job([1, 2], lambda key, n: [(n, 1)]),
    "built-in job": lambda: job(["a b"], maps.words),
    "preview": lambda: read([1]).map(lambda n: os.sep * n).take(1),
    "by item, now paid": lambda: read([1, 2]).map(ask_by_item, retry=1).collect(),
    "constant": lambda: read([1]).map(is_keyword, retry=1).collect(),
    "constant, loop": lambda: [*server.map(lambda n: is_keyword(n), [1], options=CACHE, retry=1)],
    "constant, job": lambda: job([1], lambda key, n: [(is_keyword(n), 1)], PAID),
    "constant, version": lambda: read([1]).map(is_keyword, version="1").collect(),
    "no test": lambda: read([1]).map(is_none, retry=1).collect(),
    "origin": lambda: read([1]).map(lambda n: called(origin().number), retry=1).collect(),
    "invented origin": lambda: (
        read([1]).sort().map(lambda n: origin().number + called(n), retry=1).collect()
    ),
}

warnings.simplefilter("ignore")
outcomes = {}
with ServerInterface(address, quiet=True) as server:
    for name in names:
        open(LOG, "w").close()
        try:
            result = CASES[name]()
        except (errors.ConfigError, errors.FunctionError) as error:
            result = f"{type(error).__name__}: {error}"
        outcomes[name] = result, len(open(LOG).readlines())
print(json.dumps(outcomes))
"""

COSTLY = ["step", "version", "by item", "loop", "job", "source", "after a limit"]
FREE = ["paid", "paid loop", "paid job", "cheap", "cheap job", "built-in job", "preview"]
CONSTANTS = ["constant", "constant, loop", "constant, job", "constant, version"]


@pytest.fixture
def versions(tmp_path: Path) -> Versions:
    """A user's home, with an installed package that has a constant."""
    package = tmp_path / "site-packages/small_lexer"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text('class Kind(tuple): pass\nKEYWORD = Kind(["keyword"])\n')
    metadata = tmp_path / "site-packages/small_lexer-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: small_lexer\nVersion: 1.0\n")
    (metadata / "RECORD").write_text("small_lexer/__init__.py,,\n")
    return Versions(tmp_path)


def run(
    versions: Versions, release: str | None, names: list[str], address: str = "embedded"
) -> dict[str, list[Any]]:
    """Return the result or the error of each case, and the number of its calls."""
    outcomes = json.loads(versions.script(release, SCRIPT, address, *names))
    assert release is None or "Error" not in str(outcomes)
    return outcomes


def without_calls(outcomes: dict[str, list[Any]]) -> dict[str, list[Any]]:
    return {name: [result, 0] for name, (result, _) in outcomes.items()}


def run_suggested_command(versions: Versions, error: str, monkeypatch: pytest.MonkeyPatch) -> str:
    match = re.search(r"`([^`]*)map-reduce (cache clear [^`]*)`", error)
    assert match is not None, error
    with monkeypatch.context() as patch:
        for setting in shlex.split(match[1]):
            patch.setenv(*setting.split("=", 1))
        return versions.run(None, "-m", "map_reduce", *shlex.split(match[2]))


@pytest.mark.parametrize("on_ring", [False, pytest.param(True, marks=pytest.mark.posix)])
def test_costly_work_is_repeated_only_after_outdated_entries_are_cleared(
    versions, on_ring, monkeypatch
):
    def start(version):
        return versions.node(version, "--slots", "1") if on_ring else nullcontext("embedded")

    def count_outdated():
        flags = ["--address", address] if on_ring else []
        listing = json.loads(versions.run(None, "-m", "map_reduce", "cache", "--json", *flags))
        return sum(job["outdated_entries"] for job in listing["jobs"])

    with start("0.11.0") as address:
        then = run(versions, "0.11.0", COSTLY + FREE, address)
    with start(None) as address:
        outdated = count_outdated()
        stopped = run(versions, None, [*FREE, *COSTLY, "by item, now paid"], address)
        assert {name: stopped.pop(name) for name in FREE} == without_calls(
            {name: then[name] for name in FREE}
        )
        for error, calls in stopped.values():
            assert error.startswith("ConfigError: the cache has outdated entries")
            assert calls == 0
        assert count_outdated() == outdated > 0

        run_suggested_command(versions, stopped["step"][0], monkeypatch)
        assert count_outdated() == 0
        expected = without_calls(then) | {name: [then[name][0], 2] for name in COSTLY}
        assert run(versions, None, COSTLY + FREE, address) == expected
        assert run(versions, None, COSTLY + FREE, address) == without_calls(then)
        assert count_outdated() == 0


def test_run_stops_if_outdated_work_has_saved_calls_indirectly(versions):
    names = ["preview by item", "paid batches", "paid fold"]
    then = run(versions, "0.11.0", names)
    for error, calls in run(versions, None, names).values():
        assert ("outdated entries" in error, calls) == (True, 0)
    versions.clear_outdated()
    assert run(versions, None, names) == without_calls(then) | {names[0]: then[names[0]]}


@pytest.mark.posix
def test_message_names_the_cache_folder_that_the_script_has_chosen(versions, monkeypatch):
    (versions.home / "folder.txt").write_text(str(versions.folder / "my cache"))
    then = run(versions, "0.11.0", ["step"])
    run_suggested_command(versions, run(versions, None, ["step"])["step"][0], monkeypatch)
    assert run(versions, None, ["step"]) == then

    # An earlier release can use the same cache again later.
    assert run(versions, "0.11.0", ["step"]) == then
    assert "outdated entries" in run(versions, None, ["step"])["step"][0]


def test_paid_results_that_can_be_wrong_stop_the_run_until_kept_or_cleared(versions, monkeypatch):
    then = run(versions, "0.10.0", [*CONSTANTS, "no test"])
    stopped = run(versions, None, [*CONSTANTS, "no test"])
    assert stopped.pop("no test") == [then.pop("no test")[0], 0]
    for error, calls in stopped.values():
        assert "has cached results that can be wrong" in error
        assert calls == 0

    cleared = "constant, job"
    offers = {name: re.findall(r'take_over="(\w+)"', error) for name, (error, _) in stopped.items()}
    codes = (repeat if name == cleared else keep for name, (keep, repeat) in offers.items())
    with monkeypatch.context() as patch:
        patch.setenv("CODES", " ".join(codes))
        assert run(versions, None, CONSTANTS) == without_calls(then) | {cleared: then[cleared]}
    assert run(versions, None, CONSTANTS) == without_calls(then)


@pytest.mark.parametrize("on_ring", [False, pytest.param(True, marks=pytest.mark.posix)])
def test_old_results_without_file_states_are_kept_or_repeated_by_choice(
    versions, on_ring, monkeypatch
):
    def start(version):
        return versions.node(version, "--slots", "1") if on_ring else nullcontext("embedded")

    def write(text):
        for name in "prompt.txt", "1.md":
            (versions.home / name).write_text(text)

    write("old")
    readers, others = ["prompt", "column"], ["prompt, version", "column without files"]
    with start("0.11.0") as address:
        then = run(versions, "0.11.0", readers + others, address)
    write("new")
    with start(None) as address:
        flags = ["--address", address] if on_ring else []
        versions.run(None, "-m", "map_reduce", "cache", "clear", "--outdated", *flags)
        stopped = run(versions, None, readers + others, address)
        errors = [stopped.pop(name)[0] for name in readers]
        assert stopped == without_calls({name: then[name] for name in others})
        (keep, _), (_, repeat) = (re.findall(r'take_over="(\w+)"', error) for error in errors)
        expected = without_calls(then) | {"column": [[{"n": 1, "text": "new"}], 1]}
        with monkeypatch.context() as patch:
            patch.setenv("CODES", f"{keep} {repeat}")
            assert run(versions, None, readers + others, address) == expected
        assert run(versions, None, readers + others, address) == without_calls(expected)


def test_paid_results_of_0_11_0_are_reused_unless_their_origin_was_invented(versions):
    names = ["constant", "origin", "invented origin"]
    then = run(versions, "0.11.0", names)
    assert then.pop("invented origin") == [[1], 1]
    now = run(versions, None, names)
    assert "origin() works only inside map" in now.pop("invented origin")[0]
    assert now == without_calls(then)
