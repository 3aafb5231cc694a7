"""A run warns if it reuses results that an earlier release can have got wrong, and only then."""

from __future__ import annotations

import json
import re
import shlex

import pytest
from releases import Versions

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

PRELUDE = """
import json, os, pathlib, sys, warnings
from collections import defaultdict
from map_reduce import Cache, Options, ServerInterface, Source, reducers

sys.path.append(os.path.abspath("../site-packages"))
from small_lexer import KEYWORD

CACHE = Options(cache=True)
SKIPPING = Options(cache=True, on_bad_record="skip:9")
SEEDED = Options(cache=True, on_bad_record="skip:9", seed=1)
LOG = os.path.abspath("calls.log")

def called(item):
    with open(LOG, "a") as log:
        print("call", file=log)
    return item

def read(items, options=CACHE):
    return server.read(items, options=options)

def rows(options=CACHE):
    return read([{"id": number, "total": 0} for number in range(8)], options)

def source(reader):
    return read(Source([1], reader, version=lambda part: 1))

def entries(text):
    for line in called(text).splitlines():
        if line.startswith(" "):
            entry["text"] += line
        else:
            entry = {"text": line}
            yield entry

def timeouts():
    return read(["ERROR\\n Timeout\\n" * 3]).flat_map(entries).filter(lambda e: "Time" in e["text"])
"""

MAIN = """
with ServerInterface(sys.argv[1], quiet=True) as server:
    outcomes = {}
    for name, case in CASES.items():
        open(LOG, "w").close()
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            result = case()
        texts = [str(one.message) for one in caught if "reuses old results" in str(one.message)]
        calls = len(pathlib.Path(LOG).read_text().splitlines())
        outcomes[name] = {"result": result, "calls": calls, "warnings": texts}
print(json.dumps(outcomes))
"""

SUSPECTS = """
class Station:
    def __init__(self):
        self.readings = []

STATION = Station()
SEEN = set()
COUNTS = {}
NUMBERS = defaultdict(int)

def read_stations(part):
    for number in range(called(3)):
        yield STATION, number

def read_scratch(part):
    path = pathlib.Path("scratch").absolute()
    for number in range(called(3)):
        path.write_text(str(number))
        yield path

def read_late(part):
    for number in range(called(3)):
        entry = {"lines": []}
        yield entry
        entry["lines"].append(number)

def is_new(key, seen):
    return not (key in seen or seen.add(key))

def count(key, counts):
    counts[key] = counts.get(key, 0) + 1
    return counts[key]

def is_keyword(token):
    return called(token) is KEYWORD

def has_keyword(key, token):
    yield key, int(is_keyword(token))

def increment(batch):
    for row in called(batch):
        row["total"] += 1
    if any(row["id"] == 5 for row in batch):
        raise ValueError("bad")
    return batch

def keep(row):
    row["language"] = called("en")
    return True

def tag(tags):
    tags.append(called("new"))

VERSIONED = Options(cache=Cache(version="1"))

CASES = {
    "generator": lambda: timeouts().count(),
    "generator in a stage": lambda: timeouts().count_by("text").map(len).collect(),
    "identity": lambda: source(read_stations).filter(lambda pair: pair[0] is STATION).count(),
    "scratch file": lambda: source(read_scratch).map(lambda path: path.read_text()).collect(),
    "late record": lambda: source(read_late).collect(),
    "set": lambda: read([1, 1]).filter(lambda key: is_new(called(key), SEEN)).count(),
    "dict": lambda: read([1, 1]).map(lambda key: count(called(key), COUNTS)).collect(),
    "defaultdict": lambda: read([1, 1]).map(lambda key: NUMBERS[called(key)]).collect(),
    "constant": lambda: read([1]).map(lambda n: is_keyword(n), retry=1).collect(),
    "constant in a loop": lambda: [*server.map(is_keyword, [1], retry=1, options=CACHE)],
    "constant in a job": lambda: len(
        server.startup([1], has_keyword, reducers.sum, options=VERSIONED).result()
    ),
    "batch": lambda: rows(SKIPPING).map_batches(increment, size=4, per_item=True).count(),
    "seeded batch": lambda: rows(SEEDED).map_batches(increment, size=4).count(),
    "filter": lambda: rows().filter(keep, retry=1).collect(),
    "with_column": lambda: read([{"tags": []}]).with_column("x", tag, "tags", retry=1).collect(),
}
"""

RISKS = {
    "generator": r"flat_map\(entries\) .* after yielding",
    "generator in a stage": r"flat_map\(entries\) .* after yielding",
    "identity": r"filter\(lambda\) .* copies",
    "scratch file": r"writes files.* map\(lambda\)",
    "late record": "Source can change a record after yielding",
    "set": r"filter\(lambda\) .* Idle workers",
    "dict": r"map\(lambda\) .* Idle workers",
    "defaultdict": r"map\(lambda\) .* Idle workers",
    "constant": r"map\(lambda\) .* constant",
    "constant in a loop": "is_keyword.* constant",
    "constant in a job": "map can test a constant",
    "batch": r"map_batches\(increment\) .* several times",
    "seeded batch": r"map_batches\(increment\) .* several times",
    "filter": r"filter\(keep\) .* unchanged item",
    "with_column": r"with_column\(.* unchanged item",
}

ORDINARY = """
import enum, random

class Color(enum.Enum):
    RED = 1

class Settings:
    limit = 2

SETTINGS = Settings()
STOP_WORDS = set()
TOTALS = {}

def read_lines(part):
    with open(__file__) as file:
        for number, line in enumerate(called(file)):
            row = {"number": number}
            row["length"] = len(line)
            if number < SETTINGS.limit:
                yield row

def read_pages(part):
    page = []
    for number in range(called(5)):
        page.append(number)
        if len(page) == 2:
            yield page
            page = []

def words(text):
    for word in called(text).split():
        if word not in STOP_WORDS:
            yield word.lower()

def pairs(key, text):
    for word in words(text):
        yield word, 1

def enrich(row):
    row["double"] = 2 * called(row)["id"]
    return row

def is_wanted(row):
    request = dict(row)
    request["model"] = called("small")
    return json.dumps(request).startswith("{") and row.get("id") is not None

def label(batch):
    results = []
    for row in called(batch):
        results.append({**row, "label": 1 / row["id"]})
    return results

def simulate(row):
    random.seed(called(row)["id"])
    row.update(is_stop_word=row["id"] in STOP_WORDS)
    return random.random()

def read_and_log(part):
    sys.stderr.write("")
    yield called(Color.RED)

def add_to_total(row):
    TOTALS["sum"] = TOTALS.get("sum", 0) + called(row)["id"]
    return TOTALS["sum"]

CASES = {
    "loop": lambda: [*server.map(called, [1, 2], options=CACHE)],
    "paid loop": lambda: [*server.map(called, [1, 2], retry=1, options=CACHE)],
    "job": lambda: len(server.startup(["a b"], pairs, reducers.sum, options=CACHE).result()),
    "map in place": lambda: rows().map(enrich).collect(),
    "paid map in place": lambda: rows().map(enrich, retry=1).collect(),
    "join": lambda: rows().map(called).join(rows(), on="id").count(),
    "aggregate": lambda: rows().map(called).aggregate("id", n=("total", reducers.sum)).count(),
    "generator": lambda: read(["a b"]).flat_map(words).filter(lambda word: word != "a").collect(),
    "generator without steps": lambda: read(["a\\n b"]).flat_map(entries).collect(),
    "source": lambda: source(read_lines).filter(lambda r: r["number"] == SETTINGS.limit).count(),
    "source of lists": lambda: source(read_pages).map(lambda page: sum(page)).collect(),
    "source that logs": lambda: source(read_and_log).filter(lambda c: c is Color.RED).count(),
    "seed for each item": lambda: rows().map(simulate).collect(),
    "visible state": lambda: rows().map(add_to_total).collect(),
    "bad records": lambda: rows(SKIPPING).map(lambda row: 1 / called(row)["id"]).count(),
    "equal constant": lambda: read([1]).map(lambda n: called(n) == KEYWORD, retry=1).collect(),
    "seeded": lambda: rows(SEEDED).map(enrich).count(),
    "paid filter": lambda: rows().filter(is_wanted, retry=1).count(),
    "paid batches": lambda: rows(SKIPPING).map_batches(label, size=4, per_item=True).count(),
}
"""

DATABASE = """
import sqlalchemy

def number(text):
    with sqlalchemy.create_engine("sqlite://").connect():
        return int(called(text))

CASES = {
    "skipped": lambda: read(["1", "x"], SKIPPING).map(number).count(),
    "complete": lambda: read(["1", "2"], SKIPPING).map(number).count(),
}
"""

GENERATOR = 'CASES = {"generator": lambda: timeouts().count_by("text").map(len).count()}'


@pytest.fixture
def versions(tmp_path) -> Versions:
    """A user's home, with an installed package that has a constant."""
    package = tmp_path / "site-packages/small_lexer"
    package.mkdir(parents=True)
    (package / "__init__.py").write_text('class Kind(tuple): pass\nKEYWORD = Kind(["keyword"])\n')
    metadata = tmp_path / "site-packages/small_lexer-1.0.dist-info"
    metadata.mkdir()
    (metadata / "METADATA").write_text("Name: small_lexer\nVersion: 1.0\n")
    (metadata / "RECORD").write_text("small_lexer/__init__.py,,\n")
    return Versions(tmp_path)


def run(versions: Versions, release: str | None, cases: str, address: str = "embedded") -> dict:
    return json.loads(versions.script(release, PRELUDE + cases + MAIN, address))


def get_field(outcomes: dict, field: str) -> dict:
    """Return a field of each case, omitting empty values."""
    return {name: outcome[field] for name, outcome in outcomes.items() if outcome[field]}


def test_suspect_old_results_are_reused_with_one_warning(versions):
    before, after = (run(versions, release, SUSPECTS) for release in ("0.10.0", None))
    assert get_field(after, "result") == get_field(before, "result")
    # Only the bad item is called again, because failures are never stored.
    assert get_field(after, "calls") == {"batch": 1}
    for name, risk in RISKS.items():
        assert len(after[name]["warnings"]) == 1, name
        assert re.search(risk, after[name]["warnings"][0]), name


def test_results_of_this_release_cause_no_warning(versions):
    # New calls that change their item are errors.
    cases = SUSPECTS + 'del CASES["filter"], CASES["with_column"]\n'
    first, second = (run(versions, None, cases) for _ in range(2))
    assert get_field(second, "calls") == {"batch": 1}
    assert get_field(first, "warnings") == get_field(second, "warnings") == {}


def test_old_results_of_ordinary_programs_cause_no_warning(versions):
    before, after = (run(versions, release, ORDINARY) for release in ("0.10.0", None))
    assert get_field(after, "result") == get_field(before, "result")
    assert get_field(after, "calls") == {"paid batches": 1}
    assert get_field(after, "warnings") == {}


def test_step_with_a_database_warns_only_if_it_has_skipped_records(versions):
    pytest.importorskip("sqlalchemy")
    _, after = (run(versions, release, DATABASE) for release in ("0.10.0", None))
    assert get_field(after, "calls") == {}
    assert get_field(after, "warnings").keys() == {"skipped"}
    assert "aborted a transaction" in after["skipped"]["warnings"][0]


def test_command_in_the_warning_corrects_the_result(versions):
    run(versions, "0.10.0", GENERATOR)
    stale = run(versions, None, GENERATOR)["generator"]
    (command,) = re.findall(r"`map-reduce (.*?)`", stale["warnings"][0])
    versions.run(None, "-m", "map_reduce", *shlex.split(command))
    assert stale["result"] == 0
    assert run(versions, None, GENERATOR)["generator"] == {"result": 1, "calls": 1, "warnings": []}


def test_old_results_in_a_ring_cause_the_warning(versions):
    cases = 'CASES = {"old": lambda: timeouts().count()}'
    with versions.node("0.10.0") as address:
        run(versions, "0.10.0", cases, address)
    with versions.node(None, port=address.rpartition(":")[2]) as address:
        outcome = run(versions, None, cases, address)["old"]
    assert outcome["calls"] == 0
    assert "`map-reduce cache clear 'a list of 1: flat_map(entries)" in outcome["warnings"][0]
