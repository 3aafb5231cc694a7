"""An installation that has no old data never imports the migrations."""

import pytest
from releases import Versions

pytestmark = pytest.mark.long

# The log also reveals imports in the node and in workers, which cannot be inspected afterwards.
WATCH_IMPORTS = """
import os, sys

def watch(event, arguments):
    if event == "import" and arguments[0].startswith("map_reduce.migrations"):
        with open(os.environ["IMPORTS_LOG"], "a") as log:
            print(arguments[0], file=log)

sys.addaudithook(watch)
"""

SCRIPT = """
import dataclasses, decimal, functools, os, sys, warnings
from map_reduce import Cache, Options, ServerInterface, maps, reducers
from map_reduce.cli import main

@dataclasses.dataclass
class Order:
    price: decimal.Decimal

def ask(item, suffix=""):
    with open(LOG, "a") as log:
        print(file=log)
    return item

def load_migrations(item):
    import map_reduce.migrations

LOG = os.path.abspath("calls.log")
open(LOG, "w").close()
address, count = sys.argv[1], int(sys.argv[2])
orders = [Order(decimal.Decimal(number)) for number in range(count)]
with ServerInterface(address, quiet=True) as server:
    if not orders:
        sys.exit(print(server.read([1]).map(load_migrations).collect()))
    cached = Options(cache=True)
    items = server.read(orders, options=cached)
    assert items.map(ask, retry=1).collect() == orders
    assert [*server.map(ask, orders, retry=1, options=cached)] == orders
    assert items.map_batches(ask, 2, version="1", per_item=True).collect() == orders
    versioned = server.read(orders, options=Options(cache=Cache(version="1")))
    assert versioned.map(functools.partial(ask, suffix="!"), retry=1).collect() == orders
    dataset = server.dataset(["a b"])
    job = server.startup(server.attach(dataset.id), maps.words, reducers.count)
    job.wait()
    assert str(job.explain()) and str(server.explain(["a b"], maps.words, reducers.count))
    assert server.attach(job.id).result() == {"a": 1, "b": 1}
assert main(["jobs", "--address", address]) == main(["show", job.id, "--address", address]) == 0
print(len(open(LOG).readlines()))
"""


def test_script_node_and_workers_import_no_migrations(tmp_path, monkeypatch):
    versions = Versions(tmp_path)
    log = tmp_path / "imports.log"
    log.touch()
    (site := tmp_path / "site").mkdir()
    (site / "sitecustomize.py").write_text(WATCH_IMPORTS)
    monkeypatch.setenv("IMPORTS_LOG", str(log))
    versions.extra_paths.append(site)

    with versions.node(None, "--slots", "1") as address:
        assert versions.script(None, SCRIPT, address, "2").split()[-1] == "5"
    with versions.node(None, "--slots", "1") as address:
        # The new item is a miss under keys that have results.
        assert versions.script(None, SCRIPT, address, "3").split()[-1] == "3"
        assert log.read_text() == ""
        # Check that an import in a worker would have been noticed.
        versions.script(None, SCRIPT, address, "0")
    assert set(log.read_text().split()) == {"map_reduce.migrations"}
