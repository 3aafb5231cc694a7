"""Tests the lifecycle of an ``up`` cluster with real ssh servers. Run by scripts/suites/ssh."""

import json
import os
import shutil
import signal
import zipfile
from pathlib import Path

import pytest

import map_reduce
from lib.namespaces import run_tool
from lib.ssh_hosts import FOLDER, JUMP_HOST, User, machines
from map_reduce.util import native

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif(
        "MAP_REDUCE_TEST_APART" not in os.environ, reason="needs scripts/suites/ssh"
    ),
    pytest.mark.real_time("up and down wait a limited time for real nodes"),
]

JOB = """
import os, sys, threading
from map_reduce import ServerInterface

def describe(_, number):
    import greeting, map_reduce._version, map_reduce.util.native
    while not os.path.exists(gate):
        threading.Event().wait(0.1)
    compiled = map_reduce.util.native.compiled is not None
    yield f"{greeting.WORD} {map_reduce._version.VERSION} {compiled} {os.getuid() > 0}", number

gate = sys.argv[1]
with ServerInterface() as server:
    job = server.startup(list(range(30)), describe, lambda key, numbers: sum(numbers))
    print("submitted", flush=True)
    result = job.result()
    print(sum(result.values()), *result, sep=";")
"""

NEWER_VERSION = """
import os, sys
VERSION = "99.0"
if "node" in sys.orig_argv and os.path.exists(os.path.expanduser("~/refuse")):
    sys.exit("not on this host")
"""


class Client(User):
    def __init__(self, namespace, folder):
        super().__init__(namespace, folder)
        (folder / "job.py").write_text(JOB)

    def interrupt(self, words, *arguments):
        """Run a command, and send Ctrl-C once its output contains ``words``."""
        process = self.start("-m", "map_reduce", *arguments)
        assert any(words in line for line in process.stdout)
        os.killpg(process.pid, signal.SIGINT)
        output = process.stdout.read()
        assert process.wait() == 130
        assert "run the same command again" in output
        assert "FAILED" not in output

    def run_job(self):
        return self.start("job.py", "/").communicate()[0].splitlines()[-1]

    def require_greeting(self, version, word):
        name = f"greeting-{version}"
        with zipfile.ZipFile(self.folder / f"{name}-py3-none-any.whl", "w") as wheel:
            wheel.writestr("greeting.py", f"WORD = {word!r}")
            about = f"Metadata-Version: 2.1\nName: greeting\nVersion: {version}\n"
            wheel.writestr(f"{name}.dist-info/METADATA", about)
            wheel.writestr(f"{name}.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")
            wheel.writestr(f"{name}.dist-info/RECORD", "")
        (self.folder / "requirements.txt").write_text(f"--find-links .\ngreeting=={version}\n")

    def upgrade(self):
        package = self.folder / "newer" / "map_reduce"
        shutil.copytree(Path(map_reduce.__file__).parent, package)
        with open(package / "_version.py", "a") as file:
            file.write(NEWER_VERSION)
        self.environment["PYTHONPATH"] = str(package.parent)


def node_pids(*hosts):
    return [json.loads(host.node_file("node.json").read_text())["pid"] for host in hosts]


def test_cluster_lifecycle_from_up_to_down(tmp_path):
    unfit = ["off", "stranger", "bare", "full", "walled"]
    jumps = {"a": JUMP_HOST, "off": JUMP_HOST}
    with machines([*"abcd", JUMP_HOST, *unfit], jumps) as (namespace, hosts):
        client = Client(namespace, tmp_path)
        a, b, c, d = map(hosts.get, "abcd")
        full = hosts["full"]
        run_tool("mount", "-t", "tmpfs", "-o", f"size=1m,uid={full.uid}", "full", str(full.home))
        run_tool(
            *hosts["walled"].namespace.command("ip", "rule", "add", "sport", "9001", "prohibit")
        )
        for name in {*hosts} - {"off"}:
            hosts[name].boot(python=name != "bare")

        client.require_greeting(1, "hello")
        flags = [f"--ssh-config={FOLDER}/ssh_config", "--requirements=requirements.txt"]
        client.interrupt("installing", "up", *"abc", *flags, "--packages=none", "--env=MR_SLOTS=1")
        assert "3 nodes are up" in client.run("up")
        first = client.run_job()
        assert first.startswith(f"435;hello {map_reduce.__version__} ")
        assert first.endswith(" True True" if native.compiled else " True")
        assert not [*FOLDER.rglob("authority-key.pem")]
        listening = run_tool(*a.namespace.command("ss", "-Hltn")).splitlines()
        assert {line.split()[3].rpartition(":")[2] for line in listening} == {"22", "9000", "9001"}

        # Unusable hosts are reported, and the other hosts are not changed.
        pids = node_pids(a, b, c)
        output = client.run("up", *unfit, status=1)
        assert output.count("is up to date") == 3
        assert "is up to date" in (again := client.run("up"))
        assert "packing" not in again
        problems = dict(
            line.split(": ", 2)[1:] for line in output.splitlines() if line[:11] == "map-reduce:"
        )
        assert [*sorted(problems)] == sorted(unfit)
        assert "Connection refused" in problems["off"]
        assert "ssh off works" in problems["off"]
        assert "accept its host key" in problems["stranger"]
        assert "has no Python" in problems["bare"]
        assert "is low on disk space" in problems["full"]
        assert "port 9001" in problems["walled"]

        # If a host key changes, that host's node keeps running and is still counted.
        known_hosts = FOLDER / "known_hosts"
        keys = known_hosts.read_text()
        host_key, other_key = ((FOLDER / f"{n}_key.pub").read_text() for n in ("host", "user"))
        known_hosts.write_text(keys.replace(f"{c.address} {host_key}", f"{c.address} {other_key}"))
        output = client.run("up", status=1)
        assert "a host key has changed" in output
        assert "3 nodes are up" in output
        assert "its node still runs" in client.run("down", "c", status=1)
        known_hosts.write_text(keys)

        # One host reboots, and another host's certificate is about to expire.
        c.kill()
        c.boot()
        certs = f"--folder={tmp_path}/.local/state/map-reduce/deployment/certs"
        client.run("certs", "issue", f"node-{a.namespace.address}", "--renew", "--days=1", certs)
        certificate = a.node_file("certs/certificate.pem").read_text()
        assert "3 nodes are up" in client.run("up")
        assert a.node_file("certs/certificate.pem").read_text() != certificate
        assert node_pids(a, b) == pids[:2]

        # A host fails, and a new host replaces it.
        b.kill()
        assert "a new host has replaced it" in client.run("up", *"acd")
        client.run("ring", "--wait=60")

        # Upgrade all nodes during a job, despite an initial failure on one node and a Ctrl-C.
        gate = FOLDER / "gate"
        job = client.start("job.py", gate)
        assert "submitted\n" in job.stdout
        client.upgrade()
        client.require_greeting(2, "welcome")
        (c.home / "refuse").touch()
        output = client.run("up", status=1)
        assert "not on this host" in output
        assert "(upgraded: a; running as before: c, d)" in output
        client.run("ring", "--wait=60")
        (c.home / "refuse").unlink()
        client.interrupt("stopping its node", "up")
        assert "3 nodes are up" in client.run("up")
        gate.touch()
        assert job.communicate()[0].splitlines()[-1].startswith("435;welcome 99.0 ")

        client.run("down", "d", "--delete-data")
        assert not d.programs()

        # A host fails before shutdown. Afterwards, the cluster no longer expects it.
        c.kill()
        assert "if it is gone, run map-reduce down c" in client.run("down", status=1)
        assert not a.programs()
        assert a.node_file("data/records/journal").exists()
        assert not (tmp_path / ".local/state/map-reduce/cluster.json").exists()
        client.run("down", "c")
        assert "1 node is up" in client.run("up", "--port=9100")
        client.run("ring", "--wait=60")
        client.run("down", "--delete-data")
        assert not a.programs()
        assert not [path for host in (a, d) for path in host.home.rglob("*") if path.is_file()]
