"""Tests using a cluster through a jump host's ssh port. Run by scripts/suites/ssh.

    laptop ──ssh──▶ gate ──ssh──▶ a, b, c      the cluster
                         ──ssh──▶ strict       forbids forwarding ──▶ inner

The tests only check what a user can observe: output, processes and sockets.
"""

import contextlib
import json
import os
import re
import secrets
import shlex
import shutil
import signal
import sys
from ast import literal_eval
from collections import Counter
from pathlib import Path

import pyarrow
import pyarrow.parquet
import pytest
from waiting import eventually

import map_reduce
from lib.namespaces import SUBNET, run_tool
from lib.ssh_hosts import (
    FOLDER,
    JUMP_HOST,
    SSH_CONFIG,
    User,
    firewall,
    kill_processes,
    list_processes,
    machines,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(600),
    pytest.mark.skipif(
        "MAP_REDUCE_TEST_APART" not in os.environ, reason="needs scripts/suites/ssh"
    ),
]

ROOT = Path(__file__).parents[3]
NODES = ("a", "b", "c")
JUMPS = {**dict.fromkeys((*NODES, "strict"), JUMP_HOST), "inner": "strict"}
LAPTOP_ADDRESSES = (f"{SUBNET}.1", f"{SUBNET}.200")
KEY = f"sk-{secrets.token_hex(16)}"
WAIT_S = 120

NUMBERS = 30
WAITING_JOB = f"""
import os, sys, threading
from pathlib import Path
from map_reduce import ServerInterface

def square(_, number):
    (signals / f"started-{{number}}-{{os.getuid()}}").touch()
    while not (signals / "go").exists():
        threading.Event().wait(0.05)
    (signals / f"mapped-{{number}}-{{os.getuid()}}").touch()
    yield number, number * number

signals = Path(sys.argv[1])
with ServerInterface() as server:
    job = server.startup(list(range({NUMBERS})), square, lambda key, squares: sum(squares))
    print("submitted", flush=True)
    print(sorted(job.result().items()))
"""

PARQUET_JOB = """
from map_reduce import Parquet, ServerInterface, reducers

sales = ServerInterface().read(Parquet("sales.parquet"))
sales.aggregate("shop", total=("amount", reducers.sum)).sort("shop").save("totals.parquet")
"""

KEY_JOB = """
import os
from map_reduce import ServerInterface

def read_key(_, number):
    yield os.environ.get("SERVICE_API_KEY"), 1

print(ServerInterface().startup(list(range(30)), read_key, lambda key, ones: sum(ones)).result())
"""

BROWSER = """
import gzip, json, sys
from urllib.request import Request, urlopen

def ask(path, **details):
    with urlopen(Request(page + path, **details), timeout=60) as response:
        return gzip.decompress(response.read()).decode()

page, key = sys.argv[1].split("#")
session = json.loads(ask("enter", data=key.encode()))
print(ask("answers/ring", headers={"X-Map-Reduce-Session": session}))
"""


class Laptop(User):
    def __init__(self, namespace, folder, hosts):
        super().__init__(namespace, folder)
        self.hosts, self.nodes = hosts, [hosts[name] for name in NODES]
        self.has_cluster = False
        shutil.copytree(ROOT / "examples", folder / "examples")

    def set_up_cluster(self):
        """Run ``up``. Only that command gets the API key, so scripts cannot pass it to workers."""
        for host in self.nodes:
            if not host.server:
                host.boot()
        self.environment["SERVICE_API_KEY"] = KEY
        flags = [f"--ssh-config={SSH_CONFIG}", "--env=MR_SLOTS=1", "--env", "SERVICE_API_KEY"]
        output = self.run("up", *NODES, *flags)
        del self.environment["SERVICE_API_KEY"]
        assert "3 nodes are up" in output
        assert KEY not in output
        self.has_cluster = True

    def write(self, name, text):
        (self.folder / name).write_text(text)
        return name

    def run_on(self, host, command):
        ssh = ("ssh", "-F", str(SSH_CONFIG), host.name, command)
        return run_tool(*self.namespace.command(*ssh)).removeprefix("Welcome")

    def change_network(self, *words):
        run_tool("ip", "-n", self.namespace.name, *words, "dev", "uplink")

    def list_own_jobs(self):
        """Return the jobs that ran on a script's embedded node instead of on the cluster."""
        return json.loads(self.run("jobs", "--scripts", "--json"))

    def await_tunnel(self):
        """Wait for a single ssh jump process, and return a dict from its pid to its target host."""

        def find_jumps():
            commands = list_processes(self.namespace).items()
            jumps = {p: h for p, c in commands for h in self.nodes if f"{h.address}]:22" in c}
            return jumps if len(jumps) == 1 else None

        return eventually(find_jumps, WAIT_S)

    def await_no_process(self):
        with contextlib.suppress(AssertionError):  # The next assertion lists leaked processes.
            eventually(lambda: not list_processes(self.namespace), 30)
        assert not list_processes(self.namespace)


class WaitingRun:
    """A running script whose tasks block until :meth:`release` is called."""

    def __init__(self, laptop):
        self.signals = FOLDER / f"signals-{secrets.token_hex(4)}"
        self.signals.mkdir()
        self.signals.chmod(0o777)
        self.script = laptop.start(laptop.write("waiting.py", WAITING_JOB), self.signals)
        assert "submitted\n" in self.script.stdout
        eventually(lambda: self.find("started"), WAIT_S)

    def find(self, mark):
        return {path.name.split("-")[1] for path in self.signals.glob(f"{mark}-*")}

    def release(self):
        (self.signals / "go").touch()

    def check_answer(self):
        self.release()
        output = self.script.stdout.read()
        assert self.script.wait() == 0, output
        assert str([(number, number * number) for number in range(NUMBERS)]) in output


def list_sockets(namespace, *selection):
    return run_tool(*namespace.command("ss", "-Htn", *selection)).splitlines()


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with (
        machines([JUMP_HOST, *JUMPS], JUMPS) as (namespace, hosts),
        firewall(hosts, *LAPTOP_ADDRESSES),
    ):
        for name, host in hosts.items():
            host.boot(forwarding=name != "strict")
        yield Laptop(namespace, tmp_path_factory.mktemp("laptop"), hosts)


@pytest.fixture
def laptop(site):
    """The laptop with a running cluster. Teardown checks it for leaked processes."""
    try:
        if not site.has_cluster:
            site.set_up_cluster()
        yield site
        site.await_no_process()
    finally:
        kill_processes(site.namespace)


@pytest.fixture
def run(laptop):
    run = WaitingRun(laptop)
    with run.script:
        yield run
        run.release()
        run.script.kill()


def test_hosts_share_no_files_with_client_and_block_direct_connections(site):
    for host in site.nodes:
        paths = [site.folder, Path(map_reduce.__file__), Path(pyarrow.__file__), sys.executable]
        homes = [f"{other.home}/." for other in site.nodes if other is not host]
        look = 'for path do [ ! -e "$path" ] || echo "$path"; done'
        words = ["sh", "-c", look, "sh", *map(str, paths), *homes, "/etc/passwd"]
        assert site.run_on(host, shlex.join(words)) == "/etc/passwd\n"
    connect = "import socket, sys; socket.create_connection((sys.argv[1], 22), 0.5)"
    for host in site.nodes:
        assert "timed out" in site.run_python("-c", connect, host.address, status=1)


def test_readme_programs_run_unchanged(laptop):
    readme = (ROOT / "README.md").read_text(encoding="utf-8")
    *programs, words = re.findall(r"```python\n(.*?)```", readme, re.DOTALL)
    for program in programs:
        output = laptop.run_python(laptop.write("program.py", program))
        assert re.search("#> (.*)", program)[1] in output.splitlines()
    output = laptop.run_python(laptop.write("words.py", words))
    counts = re.search("Word counts: (.*)", output)[1]
    assert literal_eval(counts) == literal_eval(re.search("The result is `(.*?)`", readme)[1])

    command = shlex.split(re.search(r"^    map-reduce (run .*)", readme, re.MULTILINE)[1])
    laptop.write("jobs.py", "def page(number, line):\n    return [(line.split()[6], 1)]\n")
    lines = (ROOT / "examples/sample.log").read_text(errors="replace").splitlines()
    pages = Counter(fields[6] for fields in map(str.split, lines) if len(fields) > 6)
    for function in ("fields(7)", "jobs.py:page"):
        command[command.index("--map") + 1] = function
        top = re.findall(r"^(/\S*)\s+(\d+)$", laptop.run(*command), re.MULTILINE)
        assert [int(count) for _, count in top] == [count for _, count in pages.most_common(10)]
        assert all(pages[page] == int(count) for page, count in top)
    assert not laptop.list_own_jobs()


def test_job_reads_and_writes_parquet(laptop):
    sales = {"shop": [number % 3 for number in range(3000)], "amount": [*range(3000)]}
    pyarrow.parquet.write_table(pyarrow.table(sales), laptop.folder / "sales.parquet")
    shutil.rmtree(laptop.folder / "totals.parquet", ignore_errors=True)
    laptop.run_python(laptop.write("totals.py", PARQUET_JOB))
    assert pyarrow.parquet.read_table(laptop.folder / "totals.parquet").to_pylist() == [
        {"shop": shop, "total": sum(range(shop, 3000, 3))} for shop in range(3)
    ]
    assert not laptop.list_own_jobs()


def test_secret_is_passed_to_functions_but_not_exposed_elsewhere(laptop):
    for host in laptop.nodes:
        assert not [line for line in list_processes(host.namespace).values() if KEY in line]
    folders = [str(laptop.folder), *(str(host.home) for host in laptop.nodes)]
    for path in map(Path, run_tool("grep", "-rlF", KEY, *folders).splitlines()):
        assert path.suffix != ".log"
        assert not path.stat().st_mode & 0o077, path
    assert str({KEY: 30}) in laptop.run_python(laptop.write("key.py", KEY_JOB))


@pytest.mark.real_time("a node that answers late is shown as silent")
def test_commands_see_all_nodes(laptop):
    status = json.loads(laptop.run("status", "--json"))
    addresses = {f"{host.address}:9000" for host in laptop.nodes}
    assert {node["address"] for node in status["nodes"]} == addresses
    assert not status["silent"]
    assert "3 nodes" in laptop.run("doctor")
    laptop.run("ring", "--wait=60")


@pytest.mark.real_time("a node that answers late is shown as silent")
def test_the_dashboard_shows_all_nodes(laptop):
    with laptop.start("-m", "map_reduce", "dashboard", "--no-browser") as dashboard:
        try:
            link = next(line.strip() for line in dashboard.stdout if "http://" in line)
            answer = laptop.run_python(laptop.write("browser.py", BROWSER), link)
        finally:
            os.killpg(dashboard.pid, signal.SIGINT)
    ring = json.loads(answer)["values"]
    assert len(ring["nodes"]) == 3
    assert not ring["health"]["problems"]


def test_client_opens_no_listening_port(laptop, run):
    assert not list_sockets(laptop.namespace, "--listening")
    peers = {line.split()[-1] for line in list_sockets(laptop.namespace, "state", "established")}
    assert peers == {f"{laptop.hosts[JUMP_HOST].address}:22"}
    run.check_answer()


def test_killed_script_leaves_no_ssh_process(laptop, run):
    laptop.await_tunnel()
    run.script.kill()
    laptop.await_no_process()


@pytest.mark.real_time("a script looks for another way for a limited time")
def test_script_resumes_when_client_reconnects_with_new_ip_address(laptop, run):
    old, new = (f"{address}/24" for address in LAPTOP_ADDRESSES)
    (ssh,) = laptop.await_tunnel()
    laptop.change_network("link", "set", "down")
    laptop.change_network("address", "delete", old)
    try:
        run.release()
        eventually(lambda: len(run.find("mapped")) == NUMBERS, WAIT_S)
        eventually(lambda: ssh not in list_processes(laptop.namespace), WAIT_S)
        assert run.script.poll() is None
        laptop.change_network("address", "add", new)
        laptop.change_network("link", "set", "up")
        run.check_answer()
    finally:
        laptop.change_network("-4", "address", "flush")
        laptop.change_network("address", "add", old)
        laptop.change_network("link", "set", "up")


@pytest.mark.real_time("a script looks for another way for a limited time")
def test_script_falls_back_to_ssh_when_ports_become_unreachable(laptop):
    closed, trusted = f"{LAPTOP_ADDRESSES[0]}/24", f"{SUBNET}.201/24"
    laptop.change_network("address", "delete", closed)
    laptop.change_network("address", "add", trusted)
    try:
        run = WaitingRun(laptop)
        eventually(lambda: [*list_processes(laptop.namespace)] == [run.script.pid], WAIT_S)
    finally:
        laptop.change_network("address", "delete", trusted)
        laptop.change_network("address", "add", closed)
    with run.script:
        run.check_answer()


def test_second_client_tunnels_through_host_without_node(laptop, tmp_path):
    certs = laptop.folder / ".local/state/map-reduce/deployment/certs"
    laptop.run("certs", "issue", "--client=bob", f"--folder={certs}")
    bob = User(laptop.namespace, tmp_path)
    use = ["use", f"{laptop.nodes[0].address}:9000", f"--certs={certs}/bob"]
    use += [f"--ssh-config={SSH_CONFIG}", "--through=strict"]
    assert "strict: its ssh server forbids forwarding" in bob.run(*use, status=1)
    assert "3 nodes" in bob.run(*use, f"--through={JUMP_HOST}")
    assert len(json.loads(bob.run("status", "--json"))["nodes"]) == 3


@pytest.mark.real_time("a script looks for another way for a limited time")
def test_result_is_correct_when_tunnel_host_dies(laptop, run):
    laptop.has_cluster = False
    (host,) = laptop.await_tunnel().values()
    host.kill()
    run.check_answer()
    assert str({KEY: 30}) in laptop.run_python(laptop.write("key.py", KEY_JOB))
    assert not laptop.list_own_jobs()


@pytest.mark.real_time("a script looks for another way for a limited time")
def test_result_is_correct_when_tunnel_host_hangs(laptop, run):
    laptop.has_cluster = False
    (host,) = laptop.await_tunnel().values()
    try:
        for pid in list_processes(host.namespace):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGSTOP)
        run.check_answer()
    finally:
        host.kill()


def test_down_removes_one_host_and_waits_for_remaining_ring(laptop):
    laptop.has_cluster = False
    laptop.run("down", NODES[0])
    assert len(json.loads(laptop.run("status", "--json"))["nodes"]) == 2
    laptop.run("ring")


@pytest.mark.parametrize("host", ["strict", "inner"])
def test_up_reports_ssh_server_that_forbids_forwarding(site, tmp_path, host):
    output = User(site.namespace, tmp_path).run("up", host, f"--ssh-config={SSH_CONFIG}", status=1)
    assert "forbids forwarding" in output
    assert not site.hosts[host].programs()
    site.await_no_process()


def test_down_stops_all_nodes(laptop):
    laptop.has_cluster = False
    laptop.run("down", "--delete-data")
    for host in laptop.nodes:
        assert not host.programs()
        assert not [path for path in host.home.rglob("*") if path.is_file()]
