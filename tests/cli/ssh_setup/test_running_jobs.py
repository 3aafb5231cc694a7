"""``doctor`` and ``down`` name the running jobs of a real node, with a shell in place of ssh."""

import contextlib
import shlex
import socket
import sys
from pathlib import Path

import pytest
from releases import LAST_RELEASE, ROOT, Versions, check_out

from map_reduce.cli.entry_point import main
from map_reduce.cli.ssh_setup import running_jobs
from map_reduce.cli.ssh_setup.agent import read_certificates
from map_reduce.cli.ssh_setup.certificates import issue_certificates
from map_reduce.cli.ssh_setup.down import stop_cluster_nodes
from map_reduce.cli.ssh_setup.fleet import Fleet
from map_reduce.cli.ssh_setup.hosts import SshHost
from map_reduce.cli.ssh_setup.membership import use_cluster
from map_reduce.cli.ssh_setup.state import (
    Deployment,
    lock_deployment,
    node_certs_folder,
    save_deployment,
)
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="hosts run Linux"),
]

NO_SSH = ("sh", "-c", 'for last do :; done; exec sh -c "$last"', "ssh")

SUBMIT = """
import os, sys, time
from map_reduce import ServerInterface

HOME = os.getcwd()

def held(number, item):
    while not os.path.exists(f"{HOME}/open"):
        time.sleep(0.02)
    return [(item, 1)]

server = ServerInterface(sys.argv[1], certs=sys.argv[2], quiet=True)
print(server.startup([1], held, lambda key, ones: sum(ones), name="nightly").id, flush=True)
os._exit(0)  # without releasing the job
"""


@contextlib.contextmanager
def busy_node(versions, release, protocol):
    """Start a node as ``up`` would, and submit a job. Yield the deployment and the job's id."""
    with socket.create_server(("127.0.0.1", 0)) as probe:
        port = probe.getsockname()[1]
    host = SshHost("a", "127.0.0.1", python=sys.executable)
    deployment = Deployment(
        hosts=(host,),
        is_up=True,
        protocol=protocol,
        port=port,
        folder=str(versions.folder),
        ssh=NO_SSH,
    )
    with lock_deployment():
        save_deployment(deployment)
    certs = issue_certificates([host], print)
    use_cluster(deployment, certs)
    address = deployment.node_address(host)
    code = ROOT if release is None else check_out(release, versions.folder.parent)
    with contextlib.closing(Fleet(deployment, [host], print)) as fleet:
        fleet.connect()
        python = Path(fleet.facts["a"].folder, "releases", "one", "bin", "python")
        python.parent.mkdir(parents=True)
        command = shlex.join(["env", f"PYTHONPATH={code}", sys.executable])
        python.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
        python.chmod(0o700)
        certificates = read_certificates(node_certs_folder(host))
        fleet.request("a", "write_certificates", certificates=certificates)
        own = {"MR_HOST": host.address, "MR_PORT": str(port), "MR_SLOTS": "1"}
        setup = {"release": "one", "environment": {}}
        fleet.request("a", "start", setup=setup, own=own, seeds=[address])
    try:
        yield deployment, versions.script(release, SUBMIT, address, str(certs))[:8]
    finally:
        with contextlib.closing(Fleet(deployment, [host], print)) as fleet:
            fleet.connect()
            fleet.request("a", "stop")


@pytest.fixture
def versions(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    monkeypatch.setenv("MAP_REDUCE_CLUSTER_FILE", str(tmp_path / "cluster.json"))
    monkeypatch.setattr(running_jobs, "POLL_S", 0.05)
    return Versions(tmp_path)


def test_down_waits_for_jobs_of_last_release_that_doctor_names(versions, capsys):
    lines = []

    def show(line):
        lines.append(line)
        if "down waits" in line:
            (versions.home / "open").touch()

    with busy_node(versions, LAST_RELEASE, PROTOCOL_NUMBER - 1) as (deployment, job):
        assert main(["doctor"]) == 1
        assert f"1 job is running: {job} (nightly)" in capsys.readouterr().out
        assert stop_cluster_nodes(deployment, [], 60, show, delete_data=False) == []
    _, named, waiting, stopping, _ = lines
    assert named == f"1 job is running: {job} (nightly)"
    assert "waits up to 60 s" in waiting
    assert "stopping its node" in stopping


@pytest.mark.parametrize("is_upgrade", [False, True])
def test_down_stops_nodes_although_a_job_is_running(versions, capsys, is_upgrade):
    with busy_node(versions, None, PROTOCOL_NUMBER - is_upgrade) as (_, job):
        main(["doctor"])
        assert f"1 job is running: {job} (nightly)" in capsys.readouterr().out
        assert main(["down", "--wait", "0.1"]) == 0
    told = capsys.readouterr().out
    assert told.index(f"{job} (nightly)") < told.index("is down")
    assert ("down waits" in told) == ("Submit such jobs again" in told) == is_upgrade
