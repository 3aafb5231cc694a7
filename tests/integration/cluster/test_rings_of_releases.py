"""A ring of three nodes is upgraded as the manual describes, together with its cache."""

import json
import signal
import sys
from contextlib import contextmanager

import pytest
from releases import Versions

pytestmark = [pytest.mark.slow, pytest.mark.posix, pytest.mark.timeout(600)]

PROGRAM = """
import json, os, sys
from map_reduce import Cache, Csv, Options, ServerInterface, errors, reducers

HOME = os.getcwd()
CACHED, PAID = Options(cache=True), Options(cache=Cache(version="1"))

def pay(value):
    with open(f"{HOME}/calls.log", "a") as log:
        print(value, file=log)
    return str(value).upper()

def pay_for_line(number, line):
    return [(pay(line), 1)]

def price(city):
    with open(f"{HOME}/{city}.price") as file:
        return file.read()

def attempt(action):
    try:
        return action()
    except errors.ConfigError as error:
        return "outdated" if "--outdated" in str(error) else str(error)

server = ServerInterface(sys.argv[1], quiet=True)
if sys.argv[2] == "store":
    rows = server.read(range(20_000)).map(lambda number: {"id": number, "text": str(number) * 9})
    jobs = [rows.start(), server.startup(["a", "b", "a"], lambda _, x: [(x, 1)], reducers.sum)]
    for job in jobs:
        job.wait()
    print(json.dumps([job.id for job in jobs]))
elif sys.argv[2] == "fetch":
    ids = json.loads(sys.argv[3])
    assert {*ids} <= {job.id for job in server.history()}
    print(json.dumps([server.attach(id).result() for id in ids]))
else:
    rows = server.read(Csv("sales.csv"), options=PAID).with_column("a", pay, "id", retry=1)
    limited = Options(cache=True, concurrency=2)
    squares = server.read([1, 2, 3], options=CACHED)
    print(json.dumps({
        "column": attempt(rows.collect),
        "loop": attempt(lambda: [*server.map(pay, "abc", options=limited)]),
        "job": attempt(lambda: sorted(
            server.startup(["x", "y"], pay_for_line, reducers.sum, options=limited).result()
        )),
        "fold": attempt(lambda: squares.reduce(lambda total, x: total + x * x, initial=0)),
        "file": attempt(server.read(["rome"], options=CACHED).map(price).collect),
    }))
"""


@contextmanager
def ring(versions, version, ports):
    """Run three nodes on their data folders, and yield an address. ``ports`` gets their ports."""
    seeds = [f"--join=127.0.0.1:{port}" for port in ports if port]
    processes = []
    try:
        for number in range(3):
            options = ["--found", *seeds] if ports[number] else seeds
            folder = f"--data-folder={versions.folder / f'data{number}'}"
            command = "-m", "map_reduce", "node", "--slots=1", f"--port={ports[number]}", folder
            node = versions.start(version, *command, *options, errors=sys.__stderr__.fileno())
            processes.append(node)
            if not ports[number]:
                ports[number] = int(node.stdout.readline().split()[1].rpartition(":")[2])
                seeds = [f"--join=127.0.0.1:{ports[0]}"]
            else:
                node.stdout.readline()
        address = f"127.0.0.1:{ports[0]}"
        versions.run(version, "-m", "map_reduce", "ring", "--address", address, "--wait", "90")
        yield address
    finally:
        for process in processes:
            process.send_signal(signal.SIGTERM)
        for process in processes:
            process.communicate(timeout=100)


@pytest.mark.parametrize("release", ["0.9.0", "0.11.0"])
def test_upgraded_ring_keeps_results_and_paid_calls_but_no_wrong_result(tmp_path, release):
    versions = Versions(tmp_path)
    calls, price = versions.home / "calls.log", versions.home / "rome.price"
    (versions.home / "sales.csv").write_text("id\n" + "".join(f"r{n}\n" for n in range(200)))
    price.write_text("old")
    ports = [0, 0, 0]

    def run(version, *arguments):
        return json.loads(versions.script(version, PROGRAM, *arguments))

    with ring(versions, release, ports) as address:
        jobs = versions.script(release, PROGRAM, address, "store")
        old = [run(release, place, "compute") for place in (address, "embedded")]
    assert old[0]["fold"] != 14
    paid = calls.read_text()
    price.write_text("new")

    with ring(versions, None, ports) as address:
        rows, counts = run(None, address, "fetch", jobs)
        assert rows == [{"id": number, "text": str(number) * 9} for number in range(20_000)]
        assert counts == {"a": 2, "b": 1}
        for before, place in zip(old, (address, "embedded"), strict=True):
            corrected = before | {"fold": 14, "file": ["new"]}
            for name, result in run(None, place, "compute").items():
                assert result in (corrected[name], "outdated"), name
            versions.clear_outdated(*(["--address", address] if place == address else []))
            assert run(None, place, "compute") == corrected
    assert calls.read_text() == paid
