"""The life of a cluster that ``up`` sets up, with real ssh servers. Run by scripts/test_up."""

import json
import os
import shutil
import subprocess
import sys
import time
import zipfile
from pathlib import Path

import pytest
from ssh_hosts import FOLDER, machines

import map_reduce
from lib.namespaces import run_tool
from map_reduce.util import native

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(900),
    pytest.mark.skipif("MAP_REDUCE_TEST_APART" not in os.environ, reason="needs scripts/test_up"),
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


class Client:
    """A user at a machine of the network."""

    def __init__(self, namespace, folder):
        self.namespace, self.folder = namespace, folder
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(folder),
            "PYTHONPATH": str(Path(map_reduce.__file__).parents[1]),
            "PIP_NO_INDEX": "1",
        }
        (folder / "job.py").write_text(JOB)

    def start(self, *arguments):
        return subprocess.Popen(
            self.namespace.command(sys.executable, *map(str, arguments)),
            cwd=self.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )

    def run(self, *arguments, status=0):
        started_s = time.monotonic()
        process = self.start("-m", "map_reduce", *arguments)
        output = process.communicate()[0]
        print(f"$ map-reduce {' '.join(arguments)}\n{output}[{time.monotonic() - started_s:.1f} s]")
        assert process.returncode == status
        return output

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
            file.write('VERSION = "99.0"\n')
        self.environment["PYTHONPATH"] = str(package.parent)


def node_pids(*hosts):
    return [json.loads(host.node_file("node.json").read_text())["pid"] for host in hosts]


def test_the_life_of_a_cluster(tmp_path):
    unfit = ["off", "stranger", "bare", "full", "walled"]
    with machines([*"abcd", *unfit]) as (namespace, hosts):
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
        assert "3 nodes are up" in client.run("up", *"abc", *flags, "--env=MR_SLOTS=1")
        first = client.run_job()
        assert first.startswith(f"435;hello {map_reduce.__version__} ")
        assert first.endswith(" True True" if native.compiled else " True")
        assert not [*FOLDER.rglob("authority-key.pem")]
        listening = run_tool(*a.namespace.command("ss", "-Hltn")).splitlines()
        assert {line.split()[3].rpartition(":")[2] for line in listening} == {"22", "9000", "9001"}

        # Hosts that cannot be used are named, and nothing changes on the others.
        pids = node_pids(a, b, c)
        output = client.run("up", *unfit, status=1)
        assert output.count("is up to date") == 3
        problems = dict(
            line.split(": ", 2)[1:] for line in output.splitlines() if line[:11] == "map-reduce:"
        )
        assert [*sorted(problems)] == sorted(unfit)
        assert "ssh off works" in problems["off"]
        assert "accept its host key" in problems["stranger"]
        assert "has no Python" in problems["bare"]
        assert "has no room" in problems["full"]
        assert "port 9001" in problems["walled"]

        # A host restarts, and the certificate of another is about to end.
        c.kill()
        c.boot()
        certs = f"--folder={tmp_path}/.local/state/map-reduce/deployment/certs"
        client.run("certs", "issue", f"node-{a.namespace.address}", "--renew", "--days=1", certs)
        certificate = a.node_file("certs/certificate.pem").read_text()
        assert "3 nodes are up" in client.run("up")
        assert a.node_file("certs/certificate.pem").read_text() != certificate
        assert node_pids(a, b) == pids[:2]

        # A host is lost, and another takes its place.
        b.kill()
        assert "a new host has replaced it" in client.run("up", *"acd")
        client.run("ring", "--wait=60")

        # All nodes are upgraded while a job runs.
        gate = FOLDER / "gate"
        job = client.start("job.py", gate)
        assert "submitted\n" in job.stdout
        client.upgrade()
        client.require_greeting(2, "welcome")
        assert client.run("up").count("stopping its node for the upgrade") == 3
        gate.touch()
        assert job.communicate()[0].splitlines()[-1].startswith("435;welcome 99.0 ")

        client.run("down", "d", "--delete-data")
        assert not d.programs()
        client.run("down")
        assert not [*a.programs(), *c.programs()]
        assert a.node_file("data/records/journal").exists()
        assert not (tmp_path / ".local/state/map-reduce/cluster.json").exists()
        client.run("down", "--delete-data")
        assert not [path for host in (a, c, d) for path in host.home.rglob("*") if path.is_file()]
