"""The results, datasets, history, saved files and deployment of each release open whole."""

from __future__ import annotations

import json

import pytest
from releases import Versions, for_releases_since, releases_since

from map_reduce.messages.entry_names import has_old_call_results

pytestmark = [pytest.mark.long, pytest.mark.timeout(300)]

STORE = """
import dataclasses, json, os, sys, time
from map_reduce import Options, counter, reducers
from map_reduce.client.server_interface import ServerInterface

@dataclasses.dataclass
class Page:
    text: str

seen = counter("seen")

def pages(number, item):
    seen.add()
    return [(int(item), Page(os.urandom(100).hex()))]

def square(number, item):
    return [(f"n{item}", item * item)]

release = tuple(map(int, sys.argv[2].split(".")))
server = ServerInterface(sys.argv[1], quiet=True)
for format in sys.argv[3:]:
    server.startup(range(50), square, reducers.sum).save(format, format)
skip = Options(on_bad_record="skip:1")
jobs = {
    # These results are too large for the job's record, so they are stored in blocks.
    "large": server.startup([*range(5000), "bad"], pages, reducers.collect, options=skip),
    "small": server.startup(range(3), square, reducers.sum, sort=True),
}
if release >= (0, 3):
    jobs["pipeline"] = server.read(range(5000)).count_by(lambda n: n % 7).sort().start()
ids = {name: job.id for name, job in jobs.items()}
while {*ids.values()} - {job.id for job in server.jobs() if job.phase == "done"}:
    time.sleep(0.05)
dataset = server.dataset([{"id": number} for number in range(5000)])
print(json.dumps(ids | {"dataset": dataset.id}), flush=True)
os._exit(0)  # without releasing the jobs
"""

OPEN = """
import glob, json, pickle, sys, warnings
from map_reduce import Csv, JsonLines, Parquet, ServerInterface
from map_reduce.errors import JobError

def read_pickles(path):
    with open(path, "rb") as file:
        while file.peek():
            yield from pickle.load(file)

def read_saved(format):
    if format == "pickle":
        return [pair for path in glob.glob("pickle/part*") for pair in read_pickles(path)]
    if format == "text":
        return [line.split("\\t") for line in server.read("text").collect()]
    kinds = {"jsonl": JsonLines("jsonl"), "csv": Csv("csv", header=False)}
    rows = server.read(kinds.get(format) or Parquet(format)).collect()
    return [row.values() if type(row) is dict else row for row in rows]

warnings.simplefilter("ignore")
server = ServerInterface(sys.argv[1], quiet=True)
ids = json.loads(sys.argv[2])
for format in sys.argv[3:]:
    pairs = sorted((key, int(value)) for key, value in read_saved(format))
    assert pairs == sorted((f"n{n}", n * n) for n in range(50)), (format, pairs)

large = server.attach(ids["large"])
assert str(large.explain())
assert large.counters["seen"] >= 5000
assert ["bad" in bad.record for bad in large.skipped] == [True]
# Releases up to 0.2.0 stored only these examples, and had no pipelines.
if "pipeline" in ids:
    assert [bad.record for bad in large.bad_records()] == ["bad"]
sizes = {key: [len(page.text) for page in pages] for key, pages in large.result().items()}
assert sizes == dict.fromkeys(range(5000), [200])
assert [*server.attach(ids["small"]).result().items()] == [("n0", 0), ("n1", 1), ("n2", 4)]
if "pipeline" in ids:
    counts = [(n, len(range(n, 5000, 7))) for n in range(7)]
    assert server.attach(ids["pipeline"]).result() == counts
try:
    print(server.read(server.attach(ids["dataset"])).collect() == [{"id": n} for n in range(5000)])
except JobError as error:
    print(error)
"""

SHOW_HISTORY = """
import sys
from map_reduce.cli import main

assert main(["jobs", "--all", "--address", sys.argv[1]]) == 0
for job in sys.argv[2:]:
    print("=====", flush=True)
    assert main(["show", job, "--address", sys.argv[1]]) == 0
"""


@for_releases_since("0.1.0")
def test_finished_jobs_datasets_history_and_saved_files_open(tmp_path, release):
    versions = Versions(tmp_path)
    has_history = release in releases_since("0.2.0")
    formats = ["jsonl", "csv", "text", "pickle", *(["parquet"] if has_history else [])]
    with versions.node(release, "--slots", "1") as address:
        ids = versions.script(release, STORE, address, release, *formats)
    jobs = [job for name, job in json.loads(ids).items() if name != "dataset"]
    with versions.node(None, "--slots", "1") as address:
        dataset = versions.script(None, OPEN, address, ids, *formats)
        if has_history:
            listed, *shown = versions.script(None, SHOW_HISTORY, address, *jobs).split("=====")
            assert [job for job in jobs if job[:8] not in listed] == []
            assert "invalid literal" in shown[0]
    if release in releases_since("0.4.0"):
        assert dataset == "True"
    else:
        # These releases kept the list of a dataset's blocks only in the program's memory.
        assert "Store the dataset again" in dataset


PRICES = """
import os, sys
from decimal import Decimal
from map_reduce import Options, ServerInterface

def ask(price):
    return os.urandom(8).hex()

prices = [Decimal(sys.argv[1])]
with ServerInterface("embedded", slots=1, quiet=True) as server:
    cached = Options(cache=True)
    print(*server.read(prices, options=cached).map(ask, retry=1).collect())
    print(*server.map(ask, prices, version="1", options=cached))
"""


@pytest.mark.slow
@pytest.mark.parametrize("release", ["0.5.0", "0.10.0"])
def test_paid_results_under_former_digests_are_converted(tmp_path, release):
    versions = Versions(tmp_path)
    paid = versions.script(release, PRICES, "1.500000000")
    assert versions.script(None, PRICES, "1.5") == paid
    old = [path for path in tmp_path.glob("cache/*/*/keys/*/*") if has_old_call_results(path.name)]
    assert len(old) >= 2
    for path in old:
        path.unlink()
    assert versions.script(None, PRICES, "1.5") == paid


DEPLOYMENT = """
import importlib, pathlib, sys
import map_reduce

def find(definition):
    root = pathlib.Path(map_reduce.__file__).parent
    [path] = [path for path in root.rglob("*.py") if definition in path.read_text("utf-8")]
    return importlib.import_module(".".join(path.relative_to(root.parent).with_suffix("").parts))

state = find("class Deployment(")
if sys.argv[1] == "save":
    host = next(iter(state.Deployment.__annotations__["hosts"].split("[")[1].split(",")))
    host = getattr(state, host)("a", "::1")
    state.deployment_folder().mkdir(parents=True)
    state.save_deployment(state.Deployment("up-1", (host,), port=9100))
else:
    read = state.read_deployment()
    print(read.cluster_id, read.port, *((host.name, host.node_folder) for host in read.hosts))
"""


@for_releases_since("0.3.0")
def test_deployment_file_gives_each_host_its_folder(tmp_path, release):
    versions = Versions(tmp_path)
    versions.script(release, DEPLOYMENT, "save")
    assert versions.script(None, DEPLOYMENT, "read") == "up-1 9100 ('a', '--1')"
