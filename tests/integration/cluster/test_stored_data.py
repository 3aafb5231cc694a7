"""The cache, the data folder and the history of a release serve this code.

The release's own code writes them. If a test here fails, users would lose paid results or jobs in
an upgrade: see "Stored names" in ``CONTRIBUTING.md``, and do not change the test.
"""

from __future__ import annotations

import gzip
import json
import shutil
from pathlib import Path
from typing import Any

import pytest
from releases import LAST_RELEASE, Versions, for_releases_since, releases_since
from renamed_package import copy_with_renamed_modules

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

FILES = {
    "sales.csv": "city,amount\nRome,10\nOslo,7\nRome,5\n",
    "cities.csv": "city,country\nRome,Italy\nOslo,Norway\n",
    "posts.jsonl": '{"user": {"id": 1}, "likes": 2}\n{"user": {"id": 1}, "likes": 3}\n',
    "visits.log": "/home 200 5\n/shop 404 1\n/home 200 7\n",
    "prices.csv": "Prices of 2026\n\ncity;price\nRome;1,50\nOslo;2,25\n",
    "trace.csv": "Device,X1,\nPoints,2,\nGain,2,\n,,\nt,a,b\n1,2,3\n2,3,4\n",
    "array.json": '[{"id": 1}, {"id": 2}]',
    "numbers.txt": "1\ntwo\n3\n",
    "days/day=1/sales.csv": "city,amount\nRome,10\n",
    "helper.py": """
import dataclasses, json, re, resource, socket, threading

def change_settings():
    socket.setdefaulttimeout(60)
    threading.stack_size(4 << 20)
    hard_limit = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    if hard_limit >= 5000:
        resource.setrlimit(resource.RLIMIT_NOFILE, (5000, hard_limit))

SPACE = re.compile(" +")

@dataclasses.dataclass(frozen=True)
class Visit:
    page: str
    size: int

def parse(line):
    page, _, size = SPACE.split(line)
    return Visit(page, json.loads(size))

async def count_later(number, line):
    with open("calls.log", "a") as log:
        print(line, file=log)
    return [(line, 1)]
""",
}

CACHED_RUNS = '''
import contextlib, enum, functools, glob, importlib, io, json, os, random, re, shlex, sys, warnings
import helper
import msgspec
from map_reduce import Cache, Csv, JsonArray, JsonLines, Options, Retry, ServerInterface
from map_reduce import Skip, TextRecords, WholeFiles
from map_reduce import counter, maps, origin, per_worker, reducers
from map_reduce.cli import main

LOG = os.path.abspath("calls.log")
CACHE, PAID = Options(cache=True), Options(cache=Cache(version="1"))
seen = counter("seen")

def called(value):
    with open(LOG, "a") as log:
        print(ascii(value), file=log)
    return value

@per_worker
def model():
    return called({"/home": 1})

def visits(number, line):
    visit = helper.parse(called(line))
    seen.add()
    yield visit.page, visit

def sizes(number, line):
    return [(called(line).split()[0], int(line.split()[2]))]

def scores(number, line):
    return [(origin().number, model().get(line.split()[0]))]

def parse(number, line):
    return [("sum", int(called(line)))]

class Level(enum.Enum):
    LOW = 1

MISSING, WEIGHTS = object(), {"/home": {2.5}}

class Rater:
    """Refers to other code and to state in the ways that a fingerprint follows."""

    def __init__(self, factor):
        self.scale = lambda number: number * factor

    @property
    def unit(self):
        return os.environ.get("UNIT_OF_RATES", "points")

    def __call__(self, number, line, *, level=Level.LOW):
        import math
        from os import path

        page = getattr(helper, "parse")(called(line)).page
        weights = WEIGHTS.get(page, MISSING)
        if weights is not MISSING:
            rates = [self.scale(math.ceil(weight)) for weight in weights]
            yield (path.basename(page), self.unit, level.name), msgspec.json.encode(rates)

def add(key, values):
    return sum(values)

def ask(text, suffix=""):
    return called(text).upper() + suffix

async def ask_later(text):
    return len(called(text))

def job(data, map, reduce, options=CACHE, **arguments):
    handle = server.startup(data, map, reduce, options=options, **arguments)
    results = sorted(handle.result().items())
    return results, dict(handle.counters), [bad.record for bad in handle.bad_records()]

def shell(arguments):
    with contextlib.redirect_stdout(io.TextIOWrapper(io.BytesIO())) as output:
        assert main(["run", *shlex.split(arguments)]) == 0
        output.seek(0)
        return sorted(output.read().splitlines())

def jobs():
    log, sales = "visits.log", Csv("sales.csv")
    yield "classes", job(log, visits, reducers.collect)
    yield "added up", job(log, sizes, reducers.sum)
    yield "combiner", job(log, sizes, add, combine=add)
    yield "sorted", job(log, sizes, add, sort=True)
    yield "model", job(log, scores, reducers.first)
    yield "references", job(log, Rater(2), reducers.distinct)
    yield "references with a version", job(log, Rater(2), reducers.last, PAID)
    kinds = JsonArray("array.json"), TextRecords(log, begin="/h"), WholeFiles(log), "packed.gz"
    for number, data in enumerate([*kinds, Csv("prices.csv"), "*.txt", {"a": 1}, range(3)]):
        yield f"input {number}", job(data, lambda _, item: [(0, called(item))], reducers.collect)
    yield "items", job([helper.Visit("a", 1)], lambda _, v: [(v.page, called(v).size)], add)
    yield "version", job(log, sizes, reducers.top(1), PAID)
    declared = Cache(files=["cities.csv"], values={"model": 2})
    yield "declared", job(log, sizes, reducers.mean, Options(cache=declared))
    yield "bad records", job("numbers.txt", parse, add, Options(cache=True, on_bad_record="skip"))
    yield "calls", job(log, sizes, add, Options(cache=True, concurrency=2, retry=2))
    yield "words", job(log, maps.words, reducers.count)
    yield "groups", job(log, maps.groups(r"(\\w+) (200)"), reducers.count_distinct)
    several = {"mean": reducers.mean, "median": reducers.median, "spread": reducers.stdev}
    yield "fields", job(sales, maps.fields("city", number="amount"), several)
    yield "nested", job(JsonLines("posts.jsonl"), maps.fields("user.id"), reducers.count, PAID)

def pipelines(options):
    sales = server.read(Csv("sales.csv"), options=options)
    lines = server.read("visits.log", options=options)
    cities = server.read(Csv("cities.csv")).map(called)
    yield "steps", (
        sales.filter(lambda sale: called(sale)["amount"])
        .join(cities, on="city")
        .map_batches(lambda pairs: [(c["country"], int(s["amount"])) for s, c in called(pairs)])
        .group_by(0)
        .flat_map(lambda group: called([*group[1]]))
        .distinct(called)
        .sort(called, reverse=True)
        .collect()
    )
    outer = sales.map(called).join(cities, on="city", how="outer").count_by("country")
    yield "outer join", sorted(outer.collect())
    totals = sales.map(maps.fields("city", number="amount")).reduce_by_key(reducers.sum)
    yield "ready-made", totals.top(1, 1)
    asked = lines.map(ask, retry=Retry(2)).map(functools.partial(ask, suffix="!"), rate="100/s")
    yield "calls", asked.map(ask_later).collect()
    [part] = lines.map(helper.parse).map(called).save(f"saved{os.getpid()}{id(options)}", "csv")
    yield "saved", part.read_text()

def one_liners():
    yield "fields", shell("visits.log --map 'fields(1, number=3)' --reduce sum --cache")
    yield "where", shell("visits.log --where 'f[2] < 400' --key 1 --reduce count --cache")
    several = "--key city --value amount --reduce count,mean --cache"
    yield "columns", shell(f"sales.csv {several}")
    yield "rows", shell("""sales.csv --where 'row["amount"] > 6' --csv --cache-version 1""")
    yield "lambda", shell("visits.log --map 'lambda n, line: [(n, 1)]' --reduce sum --cache")

def steps_since_0_4_0():
    lines = server.read("visits.log", options=CACHE)
    yield "version of a step, calls", lines.map(ask, version="2").collect()
    yield "equal items, calls", lines.map(str.upper).map(ask, dedupe=True).collect()
    batches = lines.map_batches(lambda texts: [*map(ask, texts)], version="1", per_item=True)
    yield "batches, calls", batches.collect()
    yield "loop, calls", [*server.map(ask, ["a", "b"], options=CACHE, retry=2)]
    yield "loop", [*server.map(ask, ["c", "d"], options=CACHE)]
    typed = server.read(Csv("sales.csv", types={"amount": int}), options=CACHE).map(called)
    doubled = typed.assign(twice=lambda sale: 2 * sale["amount"]).select("city", "twice")
    totals = doubled.aggregate("city", total=("twice", reducers.sum))
    yield "aggregate", totals.sort("city").collect()
    seeded = server.read(range(3), options=Options(cache=True, seed=1))
    yield "seed", seeded.map(lambda number: called(random.random())).collect()

def steps_since_0_5_0():
    rows = server.read(Csv("sales.csv", types={"*": "infer"}), options=CACHE)
    yield "renamed", rows.rename({"amount": "sum"}).drop("city").map(called).collect()
    days = server.read(Csv("days/*/*.csv", partitions={"day": int}), options=CACHE)
    yield "partitions", days.map(called).collect()
    yield "async loop, calls", [*server.map(ask_later, ["a", "bc"], options=CACHE, concurrency=2)]
    yield "two inputs, calls", [*server.map(ask, ["a"], ["?"], options=PAID, rate="100/s")]

def steps_since_0_6_0():
    members = server.read(WholeFiles("days.zip", binary=True, unpack=True), options=CACHE)
    yield "archive", members.map(called).collect()

class ArrowStream:
    def __arrow_c_stream__(self, requested_schema=None):
        import pyarrow

        return pyarrow.table({"id": [1, 2]}).__arrow_c_stream__(requested_schema)

def ask_many(texts):
    return [ask(text) for text in texts]

async def ask_many_later(texts):
    return ask_many(texts)

def steps_since_0_7_0():
    sales = server.read(Csv("sales.csv"), options=CACHE)
    yield "column, calls", sales.with_column("name", ask, "city", "amount").collect()
    yield "async column, calls", sales.with_column("size", ask_later, "city").collect()
    for function in ask_many, ask_many_later:
        batched = sales.with_column("name", function, "city", batch_size=2, dedupe=True)
        yield f"column by {function.__name__}, calls", batched.collect()
    numbers = server.read("numbers.txt", options=CACHE)
    yield "default, calls", numbers.map(str.strip).map(int, default=None, retry=1).collect()
    yield "stream", server.read(ArrowStream(), options=CACHE).map(called).collect()
    divided = Options(cache=True, divide_by_time=True)
    yield "divided", server.read(range(3), options=divided).map(called).collect()
    separated = Options(cache=True, on_bad_record="skip", separate_items=True)
    prices = server.read([("tea", "1"), ("tea", "two")], options=separated)
    joined = server.read([("tea", 3)], options=separated).join(prices, on=0)
    yield "separate items", joined.map(lambda pair: int(called(pair)[1][1])).collect()

def steps_since_0_9_0():
    rows = server.read("visits.log", options=CACHE).map(str.title).map(called)
    parts = rows.save(f"limited{os.getpid()}", "csv", rows_per_file=2)
    yield "saved with a limit", [part.read_text() for part in parts]
    pairs = server.read([("a", 1), ("a", 2)], options=CACHE)
    yield "pairs", pairs.map_values(called).fold_by_key(lambda a, b: a + b).collect()
    yield "values", pairs.map_values(lambda number: -called(number)).collect()
    yield "folded pairs", pairs.fold_by_key(max).map(called).collect()
    sales = server.read(Csv("sales.csv"), options=CACHE).map(called)
    cities = server.read(Csv("cities.csv")).map(called)
    for how, merge in ("inner", False), ("left", True), ("semi", False):
        joined = sales.join(cities, on="city", how=how, merge=merge, broadcast=True)
        yield f"{how} broadcast join", sorted(joined.map(called).collect(), key=repr)
    unlogged = server.read(Csv("sales.csv"), options=CACHE).map(dict)
    named = unlogged.join(server.read(Csv("cities.csv")), on="city", merge=True, broadcast=True)
    asked = named.with_column("name", ask, "country").collect()
    yield "column after a broadcast join, calls", sorted(asked, key=repr)

def steps_since_0_10_0():
    from map_reduce import Source, Sql
    from map_reduce.errors import WorkerBrokenError
    [SealedText] = find_private("SealedText")

    def checked(item):
        if item is None:
            raise WorkerBrokenError("no item")
        return called(item)

    numbers = server.read(range(3), options=CACHE)
    yield "broken worker, calls", numbers.map(checked, retry=1).collect()
    parts = Source(["ab", "c"], lambda part: map(called, part), version=len)
    yield "parts of a source", server.read(parts, options=CACHE).map(called).collect()
    yield "steps before a write", numbers.map(called).write(len, commit=sum)
    yield "new classes", numbers.map(refer_to((Source, SealedText("key", b"")))).collect()
    numbers.map(lambda number: {"n": number}).to_sql("sqlite:///rows.db", "t", mode="overwrite")
    rows = server.read(Sql("sqlite:///rows.db", "select n from t"), options=CACHE)
    yield "rows of a query, calls", rows.map(called, retry=1).collect()

def steps_since_0_11_0():
    unique = server.read(range(3), options=CACHE).distinct()
    for name, items in ("unique", unique), ("equal", unique.map(bool)):
        sample = items.persist().sample(1, seed=1)
        yield f"sample of {name} persisted items", sorted(sample.map(called).collect())

    class Word(str):
        def __new__(cls, text, rank):
            return super().__new__(cls, text)

    yield "object without default pickling", unique.map(refer_to(Word("a", 1))).sort().collect()
    sales = server.read(Csv("sales.csv"), options=CACHE)
    for format in None, "arrow":
        groups = sales.map_groups("city", called, format=format)
        yield f"groups as {format}", sorted(groups.collect(), key=repr)

GENERATOR = random.Random(1)

def draw(item):
    return called(item), random.random()

def refer_to(value):
    """Return a function whose fingerprint has this value."""
    return lambda number: called(number if value is None else -number)

def find_private(*names):
    """Return private definitions of the library, whose modules differ between releases."""
    package = os.path.dirname(sys.modules["map_reduce"].__file__)
    found = {}
    for path in glob.glob(f"{glob.escape(package)}/**/*.py", recursive=True):
        with open(path, encoding="utf-8") as file:
            for name in re.findall(rf"\\n(?:class|def) ({'|'.join(names)})\\b", file.read()):
                module = "map_reduce" + path[len(package) : -3].replace(os.sep, ".")
                found[name] = getattr(importlib.import_module(module), name)
    return [found[name] for name in names]

def find_public():
    """Return the public modules, and those of their definitions that the first run has seen."""
    paths = "", ".errors", ".maps", ".reducers", ".testing", ".mrjob", ".mrjob.protocol"
    modules = [importlib.import_module(f"map_reduce{path}") for path in paths]
    if not os.path.exists("public.json"):
        with open("public.json", "w") as file:
            json.dump([getattr(one, "__all__", list_classes(one)) for one in modules], file)
    with open("public.json") as file:
        listed = zip(modules, json.load(file))
    found = [getattr(module, name) for module, names in listed for name in names]
    return [*modules, *filter(callable, found)]

def list_classes(module):
    classes = (value for value in vars(module).values() if isinstance(value, type))
    return [c.__name__ for c in classes if c.__module__ == module.__name__ and c.__name__[0] != "_"]

def wrappers():
    """Reach the library's functions and classes that no other case has in its keys."""
    import contextvars, pickle, weakref
    import pandas
    from map_reduce.counters import Origin

    StepLabel, Broadcast, BroadcastDict = find_private("StepLabel", "Broadcast", "BroadcastDict")
    DataFrameRows, DropColumns = find_private("DataFrameRows", "DropColumns")
    fill_with_attributes, warn = find_private("fill_with_attributes", "warn")

    def paid(items):
        return sorted(items.map(called).collect(), key=repr)

    sales = server.read(Csv("sales.csv", types={"amount": int}), options=CACHE).map(called)
    cities = server.read(Csv("cities.csv"))
    yield "directions", paid(sales.sort(("city", "amount"), reverse=(True, False)))
    merged = sales.join(cities, on="city", merge=True)
    yield "merged rows", paid(merged)
    plain = server.read(Csv("sales.csv"), options=CACHE).assign(name=lambda sale: str(called(sale)))
    yield "dropped columns", paid(plain.sort("city").select("name"))
    yield "best items", paid(sales.sort("amount").limit(2))
    yield "counted groups", sales.group_by("city").map(called).count()
    yield "fold", sales.map(lambda sale: called(sale)["amount"]).reduce(lambda a, b: a + b)
    named = "collect", "max", "median", "min", "stdev"
    every = {name: getattr(reducers, name) for name in named}
    every |= {"quantile": reducers.quantile(0.5), "bottom": reducers.bottom(1)}
    yield "reducers", paid(sales.map(lambda sale: (0, sale["amount"])).reduce_by_key(every))
    yield "matches", job("visits.log", maps.matches("home"), add)
    yield "plain sum", paid(sales.map(lambda sale: (0, sale["amount"])).reduce_by_key(add, add))
    rows = server.read(Csv("sales.csv"), options=CACHE)
    yield "frames", paid(rows.map_batches(lambda frame: frame, format="arrow"))
    yield "frames, calls", rows.map_batches(called, format="arrow", retry=1).collect()
    frame = pandas.DataFrame({"id": [1]})
    yield "data frame", paid(server.read(frame, options=CACHE))
    yield "dataset", paid(server.read(server.dataset(frame), options=CACHE))
    with open("many.csv", "w") as file:
        file.write("id,day\\n" + "".join(f"{number},{number % 9}\\n" for number in range(250)))
    packed = server.read(Csv("many.csv")).sort("day").start()
    yield "packed rows", job(packed, lambda _, row: [(called(row)["day"], 1)], add)
    cities = server.read(Csv("cities.csv"), options=CACHE)
    for function, size in (ask_both, None), (ask_pairs, 2), (ask_pairs_later, 2):
        named = cities.with_column("name", function, "city", "country", batch_size=size)
        yield f"{function.__name__}, calls", named.collect()
    words = server.read(["a", "a"], options=CACHE)
    yield "equal items with a default, calls", words.map(ask, dedupe=True, default="").collect()

    seeded = Options(cache=True, seed=1)
    numbers = server.read(range(3), options=seeded)
    pairs = numbers.map(lambda number: (number, number))
    yield "seeded join", paid(pairs.join(server.read([(1, 2)]), on=0).map(draw))
    yield "seeded groups", paid(numbers.concat(server.read([5])).group_by(abs).map(draw))
    yield "seeded batches", paid(numbers.map_batches(lambda batch: [draw(batch)], size=2))
    yield "seeded reduce", paid(pairs.reduce_by_key(lambda key, values: draw(key)))
    yield "seeded job", job("visits.log", lambda _, line: [draw(line)], add, seeded)
    limited = Options(cache=True, seed=1, retry=1)
    yield "seeded job, calls", job("visits.log", lambda _, line: [draw(line)], add, limited)

    numbers = server.read([1], options=CACHE)
    # A job gives a Broadcast only with the C extension, and the release runs without it.
    counts = Broadcast([(pickle.dumps((["a"], [2]), 5), 1)], "job")
    yield "broadcast", numbers.map(refer_to(counts)).collect()
    yield "loaded broadcast", numbers.map(refer_to(BroadcastDict(a=2))).collect()
    settings = PAID, Options(on_bad_record=Skip(1)), Retry(2), Csv("sales.csv"), Origin("a", 1)
    yield "settings", numbers.map(refer_to(settings)).collect()
    yield "label", numbers.map(refer_to(StepLabel(1, "map"))).collect()
    helpers = DropColumns(("a",)), warn, fill_with_attributes
    yield "helpers", numbers.map(refer_to(helpers)).collect()
    yield "rows of a frame", numbers.map(refer_to(DataFrameRows.of(frame))).collect()
    yield "generator", numbers.map(lambda number: GENERATOR and called(number)).collect()
    public = refer_to(find_public())
    yield "public names", numbers.map(public).collect()
    yield "public names, calls", numbers.map(public, retry=1).collect()
    variable = contextvars.ContextVar("variable")
    rebuilt = refer_to((variable, weakref.ref(Rater), weakref.WeakKeyDictionary(), settings))
    yield "rebuilt objects, calls", numbers.map(rebuilt, retry=1).collect()
    stored = server.read(server.dataset(frame), options=CACHE)
    yield "dataset, calls", stored.map(called, retry=1).collect()

def ask_pairs(cities, countries):
    return [*map(ask, cities, countries)]

async def ask_pairs_later(cities, countries):
    return ask_pairs(cities, countries)

async def ask_both(city, country):
    return ask(city, country)

def shell_wrappers():
    for arguments in (
        "--key 1 --sort",
        "--value 3",
        "--value 3 --reduce sum,count",
        "--reduce count",
        "--key 1 --value 'f[3] * 2' --reduce max --sort",
        "--map 'f[1]' --reduce count --total",
        "--map '(f[1], f[3])' --reduce sum",
        "--where line --map 'fields(1, value=3)' --reduce max --sort",
        "--where line --map 'lambda n, line: [(n, 1)]' --reduce sum",
    ):
        yield arguments, shell(f"visits.log {arguments} --cache")
    yield "async map, calls", shell("visits.log --where line --map helper:count_later --cache")

def report(kind, cases):
    """Print the result of each case, and the calls and the entries that it has made."""
    entries = os.path.join(os.environ["XDG_CACHE_HOME"], "map-reduce")
    note = re.compile("[0-9a-f]{32,}")  # These files record a name, and are not entries.
    def list_entries():
        found = set()
        for key in glob.glob(f"{glob.escape(entries)}/*/keys/*"):
            with contextlib.suppress(FileNotFoundError):
                found.update((key, name) for name in os.listdir(key) if not note.fullmatch(name))
        return found
    open(LOG, "w").close()
    before = list_entries()
    for name, result in cases:
        with open(LOG, "r+") as log:
            calls = len(log.readlines())
            log.truncate(0)
        after = list_entries()
        new, before = len(after - before), after
        print(json.dumps([f"{kind}: {name}", repr(result), calls, new]))

warnings.simplefilter("ignore")
if sys.argv[1] == "wrappers":
    with ServerInterface("embedded", quiet=True, slots=1) as server:
        report("wrappers", wrappers())
    report("shell wrappers", shell_wrappers())
    sys.exit()
with ServerInterface("embedded", quiet=True, slots=1) as server:
    report("job", jobs())
    helper.change_settings()
    report("pipeline", pipelines(CACHE))
    report("pipeline with a version", pipelines(PAID))
    release = tuple(map(int, sys.argv[1].split(".")))
    if release >= (0, 4):
        report("0.4.0", steps_since_0_4_0())
    if release >= (0, 5):
        report("0.5.0", steps_since_0_5_0())
    if release >= (0, 6):
        report("0.6.0", steps_since_0_6_0())
    if release >= (0, 7):
        report("0.7.0", steps_since_0_7_0())
    if release >= (0, 9):
        report("0.9.0", steps_since_0_9_0())
    if release >= (0, 10):
        report("0.10.0", steps_since_0_10_0())
    if release >= (0, 11):
        report("0.11.0", steps_since_0_11_0())
report("shell", one_liners())
'''

START_JOBS = """
import json, os, subprocess, sys, time
import helper
from map_reduce import Csv, Options, ServerInterface, maps, reducers

HOME = os.getcwd()

def wait_until(condition):
    while not condition():
        time.sleep(0.02)

def gate(value, name="others"):
    open(f"{HOME}/at the gate: {name}", "w").close()
    wait_until(lambda: os.path.exists(f"{HOME}/open"))
    return value

def noted(value):
    with open(f"{HOME}/calls.log", "a") as log:
        print(value, file=log)
    return value

def ask(number, line):
    return [(line, len(gate(line, "calls")))]

def revenue(last_step, options=None):
    return (
        server.read(Csv("sales.csv"), options=options)
        .map(noted)
        .join(server.read(Csv("cities.csv")), on="city", how="outer")
        .map(lambda pair: (pair[1]["country"], int(pair[0]["amount"])))
        .group_by(0)
        .flat_map(lambda group: group[1])
        .distinct()
        .map_batches(last_step)
        .reduce_by_key({"sales": reducers.count, "total": reducers.sum})
        .sort(0)
    )

def totals(last_step, options):
    countries = server.read(Csv("cities.csv")).map(noted).map(lambda row: (*row.values(),))
    return (
        server.read(Csv("sales.csv"), options=options)
        .map(lambda sale: (noted(sale)["city"], sale["amount"]))
        .map_values(int)
        .fold_by_key(lambda a, b: a + b)
        .join(countries, on=0, broadcast=True)
        .map(last_step)
        .map(lambda pair: (pair[1][1], pair[0][1]))
        .sort(0)
    )

def list_ended():
    return {job.id for job in server.jobs() if job.phase in ("done", "failed")}

helper.change_settings()
server = ServerInterface(sys.argv[1], quiet=True)
release = tuple(map(int, sys.argv[2].split(".")))
jobs = {
    "finished": revenue(list, Options(cache=True)).start(),
    "failed": server.read("numbers.txt").map(int, retry=1).start(),
    "counts": server.startup("visits.log", maps.fields(1), reducers.count),
}
ended = {job.id for job in jobs.values()}
wait_until(lambda: list_ended() == ended)
counts = jobs["counts"].broadcast()
if sys.argv[2] == "0.4.0":  # it keeps a job for a loop, which waits for further items
    known = {job.id for job in server.jobs()}
    next(loop := server.map(abs, range(10**9)))
    [jobs["loop"]] = [job for job in server.jobs() if job.id not in known]

# These jobs take one slot each. So the jobs after them are stored, but cannot end.
one_worker = Options(workers_per_node=1)
jobs["interrupted"] = revenue(lambda pairs: gate(pairs, "pipeline"), one_worker).start()
wait_until(lambda: os.path.exists("at the gate: pipeline"))
calls = Options(concurrency=2, retry=2, workers_per_node=1)
jobs["calls"] = server.startup("numbers.txt", ask, reducers.sum, options=calls)
wait_until(lambda: os.path.exists("at the gate: calls"))
if release >= (0, 9):
    jobs["interrupted fold"] = totals(lambda pair: gate(pair, "fold"), one_worker).start()
    wait_until(lambda: os.path.exists("at the gate: fold"))

lines = server.read("visits.log")
visits = lines.map(gate, retry=2).map(helper.parse).concat(lines.map(helper.parse).sample(1.0))
jobs["saving pipeline"] = visits.filter(lambda visit: visit.size > 1).start(save_as="csv")
jobs["saving job"] = server.startup(
    Csv("sales.csv"), maps.fields("city", number="amount"),
    lambda city, amounts: gate({"total": sum(amounts)}), sort=True, save_as="csv",
)
numbers = server.read("numbers.txt", options=Options(on_bad_record="skip", cache=True))
jobs["bad records"] = numbers.map(gate).map(int).start()
if release >= (0, 7):
    rows = server.read(Csv("cities.csv"))
    sized = rows.with_column("size", lambda city: len(gate(city)), "city", default=0)
    jobs["column"] = sized.select("size").start()
if release >= (0, 9):
    sales = server.read(Csv("sales.csv")).map(gate)
    merged = sales.join(rows, on="city", how="left", merge=True, broadcast=True)
    amounts = merged.map(lambda row: (row["country"], row["amount"])).map_values(int)
    jobs["broadcast rows"] = amounts.fold_by_key(max).sort(0).start()
jobs["failing"] = server.read("numbers.txt").map(gate).map(int).start()
jobs["chained"] = server.startup(
    jobs.pop("counts"), lambda page, count: [(gate("all"), count + counts[page])], reducers.sum
)
ids = {name: job.id for name, job in jobs.items()}

known = {job.id for job in server.jobs()}
one_liner = "--where", 'row["amount"] > 6', "--key", "city", "--value", "amount"
command = "run", "sales.csv", *one_liner, "--reduce", "count,sum", "--address", sys.argv[1]
with subprocess.Popen([sys.executable, "-m", "map_reduce", *command]) as shell:
    wait_until(lambda: {job.id for job in server.jobs()} - known)
    shell.kill()
[ids["shell"]] = {job.id for job in server.jobs()} - known
assert {name for name in ids if ids[name] in list_ended()} == {"finished", "failed"}
print(json.dumps(ids), flush=True)
os._exit(0)  # without releasing the jobs
"""

END_JOBS = """
import json, sys, warnings
from map_reduce import ServerInterface
from map_reduce.errors import JobError

warnings.simplefilter("ignore")
server = ServerInterface(sys.argv[1], quiet=True)
for name, job_id in json.loads(sys.argv[2]).items():
    job = server.attach(job_id)
    try:
        result = job.result(60)
    except ValueError as error:
        result = str(error).splitlines()[0]
    except JobError as error:
        result = "submit it again" if "Submit it again" in str(error) else error
    print(f"{name}: {result}")
"""

FAIL_JOBS = """
import contextlib
from map_reduce import Options, ServerInterface, reducers

class Refusal(Exception):
    pass

def check(text):
    if not text.isdigit():
        raise Refusal(f"no number: {text}")
    return text

with ServerInterface("embedded", quiet=True, slots=1) as server:
    def parse(number, line):
        return [(check(line), 1)]

    numbers = server.read("numbers.txt")
    for job in (
        server.startup("numbers.txt", parse, reducers.sum),
        server.startup("numbers.txt", parse, reducers.sum, options=Options(concurrency=2)),
        numbers.count_by().map(lambda pair: check(pair[0])).sort().start(),
    ):
        with contextlib.suppress(Refusal):
            job.result()
        print(job.id)
"""

SHOW_JOBS = """
import sys
from map_reduce.cli import main

assert main(["jobs", "--scripts"]) == 0
for job in sys.argv[1:]:
    print("=====", flush=True)
    main(["show", job])
"""

CORRECTED_RUNS = """
import shlex, sys
from map_reduce.cli import main

for flags in (
    '''--where 'row.get("amount") == 5' --key city --cache''',
    '''--map '(row["amount"] or 0) * 2' --cache-version 1''',
    '''--map 'row.get("amount") * 2' --retry 2 --cache''',
):
    assert main(["run", "sales.csv", *shlex.split(flags)]) == 0
    print("=====", flush=True)
"""

SAVE_FOLDERS = """
import sys
from map_reduce import Csv, Parquet, ServerInterface, errors

day, *modes = sys.argv[1:]
with ServerInterface("embedded", quiet=True, slots=1) as server:
    rows = server.read([{"day": int(day), "city": "Rome"}])
    if not modes:
        rows.save("table", "csv", header=True)
    for mode in modes:
        try:
            rows.save("table", "csv", header=True, mode=mode)
        except errors.OutputError as error:
            sys.exit(print(error))
        rows.save("parts", "parquet", partition_by="city", mode=mode)
        rows.save("one.jsonl", single_file=True, mode=mode.replace("append", "overwrite"))
        kinds = Csv("table"), Parquet("parts")
        print(*(server.read(kind).map(lambda row: int(row["day"])).collect() for kind in kinds))
"""


@pytest.fixture
def versions(tmp_path: Path) -> Versions:
    versions = Versions(tmp_path)
    for name, text in FILES.items():
        (versions.home / name).parent.mkdir(parents=True, exist_ok=True)
        (versions.home / name).write_text(text)
    (versions.home / "packed.gz").write_bytes(gzip.compress(b"a\nb\n"))
    shutil.make_archive(str(versions.home / "days"), "zip", versions.home / "days")
    return versions


@for_releases_since("0.3.0")
def test_old_releases_paid_results_are_reused_without_new_calls(
    versions: Versions, release: str
) -> None:
    parts = [release, "wrappers"] if release in releases_since("0.7.0") else [release]

    def run_cases(version: str | None) -> list[list[Any]]:
        outputs = [versions.script(version, CACHED_RUNS, part) for part in parts]
        return [json.loads(line) for output in outputs for line in output.splitlines()]

    then = run_cases(release)
    is_outdated = not versions.clear_outdated().startswith("deleted 0 B")
    now = run_cases(None)
    assert [name for name, _, _, entries in then if not entries] == []
    assert sum(calls for _, _, calls, _ in then) > 50
    assert [case[:2] for case in now] == [case[:2] for case in then]
    assert [name for name, _, calls, _ in now if calls and name.endswith("calls")] == []
    if not is_outdated:
        # Within an epoch, no work is repeated. Built-in functions show their work by new entries.
        repeated = (name for name, _, calls, entries in now if calls or entries)
        assert [name for name in repeated if not name.endswith("calls")] == []


@pytest.mark.slow
def test_renaming_every_private_module_changes_no_cache_key(versions: Versions) -> None:
    """The cached pickles name the former modules, so this also tests ``former_names.py``."""
    renamed = copy_with_renamed_modules(moved := versions.folder / "moved")
    assert {"map_reduce.job", "map_reduce.execution", "map_reduce.reducers.ready_made"} <= renamed
    for part in LAST_RELEASE, "wrappers":
        before, after = (
            [*map(json.loads, versions.script(code, CACHED_RUNS, part).splitlines())]
            for code in (None, str(moved))
        )
        assert [name for name, _, _, entries in before if not entries] == []
        assert [case[:2] for case in after] == [case[:2] for case in before]
        assert [name for name, _, calls, _ in after if calls] == []
        assert [name for name, _, _, new in after if new and not name.endswith("calls")] == []


def test_upgrade_recomputes_buggy_results_but_does_not_repeat_paid_calls(
    versions: Versions,
) -> None:
    def run(version: str | None) -> list[list[str]]:
        return [part.split() for part in versions.script(version, CORRECTED_RUNS).split("=====")]

    then = run("0.3.0")
    versions.clear_outdated()
    now = run(None)
    paid = ["1010", "77", "55"]
    assert then == [[], paid, paid, []]
    assert now == [["Rome"], ["20", "14", "10"], paid, []]


def test_input_affected_by_parser_fix_is_read_again(versions: Versions) -> None:
    command = "-m", "map_reduce", "run", "trace.csv", "--where", "row", "--csv", "--cache"
    assert versions.run("0.4.0", *command).split()[1] == "Points,2,"
    versions.clear_outdated()
    assert versions.run(None, *command).split() == ["t,a,b", "1,2,3", "2,3,4"]


@for_releases_since("0.4.0")
def test_folders_saved_by_old_release_can_be_appended_to_and_overwritten(
    versions: Versions, release: str
) -> None:
    assert versions.script(release, SAVE_FOLDERS, "1", "error") == "[1] [1]"
    assert versions.script(None, SAVE_FOLDERS, "2", "append", "overwrite").splitlines() == [
        "[1, 2] [1, 2]",
        "[2] [2]",
    ]


def test_overwriting_folder_without_save_markers_is_rejected_with_reason(
    versions: Versions,
) -> None:
    versions.script("0.3.0", SAVE_FOLDERS, "1")
    refusal = versions.script(None, SAVE_FOLDERS, "2", "overwrite")
    assert "not marked as the output of save()" in refusal
    assert "delete the folder once" in refusal
    assert (versions.home / "table/part-00000.csv").read_text().split() == ["day,city", "1,Rome"]


def test_adding_a_step_does_not_invalidate_cache_of_functools_partial(versions: Versions) -> None:
    script = """
from functools import partial
from map_reduce import Cache, Options, ServerInterface
def ask(text, model):
    return %r
with ServerInterface("embedded", quiet=True, slots=1) as server:
    texts = server.read(["cat"], options=Options(cache=Cache(version="1")))
    print(texts%s.map(partial(ask, model="small"), retry=2).collect())
"""
    assert versions.script("0.3.0", script % ("paid", "")) == "['paid']"
    assert versions.script(None, script % ("paid again", ".filter(bool)")) == "['paid']"


@for_releases_since("0.5.0")
def test_old_releases_shared_cache_folder_is_reused(
    versions: Versions, release: str, monkeypatch
) -> None:
    script = """
import sys
from map_reduce import Cache, Options, ServerInterface
def ask(text):
    return %r
with ServerInterface(sys.argv[1], quiet=True) as server:
    paid = Options(cache=Cache(version="1"))
    print(*server.map(ask, ["cat"], retry=2, options=paid))
    print(*server.read(["dog"], options=paid).map(ask, retry=2).collect())
"""
    (shared := versions.folder / "shared").mkdir(mode=0o700)
    monkeypatch.setenv("MR_SHARED_CACHE_FOLDER", str(shared))
    for version, answer in (release, "paid"), (None, "paid again"):
        with versions.node(version, "--slots", "1") as address:
            assert versions.script(version, script % answer, address).split("\n") == ["paid"] * 2
        shutil.rmtree(versions.folder / "data")


@for_releases_since("0.3.0")
def test_old_data_folder_keeps_finished_jobs_and_fails_unfinished_ones(
    versions: Versions, release: str
) -> None:
    slots = "3" if release in releases_since("0.9.0") else "2"
    with versions.node(release, "--slots", slots) as address:
        jobs = versions.script(release, START_JOBS, address, release)
    (versions.home / "calls.log").write_text("")
    (versions.home / "open").touch()
    with versions.node(None, "--slots", slots) as address:
        results = versions.script(None, END_JOBS, address, jobs)
    revenue = "[('Italy', {'sales': 2, 'total': 15}), ('Norway', {'sales': 1, 'total': 7})]"
    assert results.splitlines() == [
        f"finished: {revenue}",
        "failed: ValueError: invalid literal for int() with base 10: 'two'",
        *(f"{name}: submit it again" for name in list(json.loads(jobs))[2:]),
    ]
    assert (versions.home / "calls.log").read_text() == ""


@for_releases_since("0.3.0")
def test_failed_jobs_in_old_history_are_shown_but_not_replayed(
    versions: Versions, release: str
) -> None:
    failed = versions.script(release, FAIL_JOBS).split()
    listed, *shown = versions.script(None, SHOW_JOBS, *failed).split("=====")
    assert len(failed) == 3
    for job, record in zip(failed, shown, strict=True):
        assert job[:8] in listed
        assert "no number: two" in record
        replayed = versions.run(None, "-m", "map_reduce", "replay", job, status=1)
        assert "ran with another version of map-reduce" in replayed


COUNT_TYPED_ROWS = """
from map_reduce import Csv, Options, ServerInterface

open("padded.csv", "w").write("city,amount\\nRome,10\\n,\\n,\\n")
with ServerInterface("embedded", quiet=True, slots=1) as server:
    rows = server.read(Csv("padded.csv", types={"amount": int}), options=Options(cache=True))
    print(len(rows.map(dict).collect()))
"""


def test_padding_that_an_old_release_has_cached_as_rows_is_skipped(versions: Versions) -> None:
    assert [versions.script(version, COUNT_TYPED_ROWS) for version in ("0.4.0", None)] == ["3", "1"]
