"""Other local users are denied access, and certificates restrict what each role can do."""

from __future__ import annotations

import contextlib
import os
import stat
import subprocess
import sys
from pathlib import Path
from typing import Any

import msgspec
import pytest
from certificate_folders import AUTHORITY, FOREIGN_AUTHORITY, make_folder
from message_samples import sample

from map_reduce.cli.entry_point import main
from map_reduce.client.cluster.connect import open_cluster
from map_reduce.client.cluster.status import cluster_status
from map_reduce.client.cluster.stop import stop_cluster
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import SubmittedJob
from map_reduce.client.server_interface import ServerInterface
from map_reduce.dht.records.record import Birth
from map_reduce.dht.transport.credentials import AUTHORITIES_NAME
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError, JobLostError, NoNodeError, Refused, Unreachable
from map_reduce.messages import Busy, Done, JobSpec, Message, NoJob, StopNode, SubmitJob
from map_reduce.messages.identifiers import Address
from map_reduce.messages.records import GetReplica, ReplicaInfo
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.session.embedded import embed
from map_reduce.session.local_cluster import LocalCluster

WAIT_S = 60.0
TEXT = ["a b a", "b c", "a"]
COUNTS = {"a": 3, "b": 2, "c": 1}


def words(number: int, line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def total(word: str, counts: list[int]) -> int:
    return sum(counts)


ANOTHER_USER = """
import os, sys, tempfile
import map_reduce
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ConfigError, NoNodeError
address, token_file, cluster_file = sys.argv[1:]
home = tempfile.mkdtemp(dir="/tmp")
os.chown(home, 65534, 65534)
ServerInterface(sys.argv[1], quiet=True).close()  # imports all: the clone can be private
os.setgroups([]); os.setgid(65534); os.setuid(65534)
for path in (token_file, cluster_file):
    try:
        open(path).read()
    except PermissionError:
        print("cannot read it")
try:
    ServerInterface(address, quiet=True)
except ConfigError as error:
    print(error)
os.environ["MAP_REDUCE_TOKEN_FILE"] = home + "/token"
try:
    ServerInterface(address, quiet=True)
except NoNodeError as error:
    print(error)
os.unlink(home + "/token")
os.rmdir(home)
"""


@pytest.mark.long
@pytest.mark.skipif(os.getuid() != 0, reason="needs to become another user")
def test_other_local_user_is_denied_access(tmp_path: Path) -> None:
    with LocalCluster(1, slots=1) as cluster:
        cluster_file = tmp_path / "cluster.json"
        cluster_file.write_text("")
        cluster_file.chmod(0o600)
        address = str(cluster.nodes[0].address)
        command = [sys.executable, "-c", ANOTHER_USER, address]
        command += [os.environ["MAP_REDUCE_TOKEN_FILE"], str(cluster_file)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_S)
        assert done.returncode == 0, done.stderr
        lines = done.stdout.splitlines()
        assert lines[:2] == ["cannot read it"] * 2
        assert "token" in lines[2]
        assert "does not have this user's token" in lines[3]
        # The node's owner still has access.
        with ServerInterface(address, quiet=True) as server:
            assert server.startup(TEXT, words, total).result(WAIT_S) == COUNTS


@pytest.mark.long
def test_ring_supports_certificate_renewal_and_enforces_roles(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    node, bob = make_folder(tmp_path / "n1"), make_folder(tmp_path / "bob", Role.CLIENT)
    eve = make_folder(tmp_path / "eve", Role.CLIENT, authority=FOREIGN_AUTHORITY)
    monkeypatch.setenv("MR_CERTS_FOLDER", str(node))
    with LocalCluster(2, slots=1) as cluster:
        address = str(cluster.nodes[0].address)
        assert cluster.cluster_file().token_file == ""
        with ServerInterface(address, certs=bob, quiet=True) as server:
            assert server.startup(TEXT, words, total).result(WAIT_S) == COUNTS
            both = FOREIGN_AUTHORITY.certificate + AUTHORITY.certificate
            with pytest.raises(NoNodeError, match=r"authority that is not in|does not have our"):
                ServerInterface(address, certs=eve, quiet=True)
            (bob / AUTHORITIES_NAME).write_bytes(both)
            make_folder(node, authority=FOREIGN_AUTHORITY, trusted=both)
            assert server.startup(TEXT, words, total).result(WAIT_S) == COUNTS
        with ServerInterface(address, certs=eve, quiet=True) as server:
            assert server.startup(TEXT, words, total).result(WAIT_S) == COUNTS
        monkeypatch.delenv("MR_CERTS_FOLDER")
        with pytest.raises(NoNodeError, match="MR_CERTS_FOLDER"):
            ServerInterface(address, quiet=True)
        assert main(["stop", "--address", address, "--certs", str(bob)]) == 1
        output = capsys.readouterr().err
        assert "client bob" in output
        assert "map-reduce stop --certs NODE_FOLDER" in output
        with pytest.raises(Refused, match="only nodes can send StopNode"):
            stop_cluster(address, bob)
        assert len(cluster_status(address, bob).nodes) == 2
        access = open_cluster(address, node)
        for member in access.members():
            assert access.peers.request(member.address, StopNode(), Done) == Done()
        access.close()
        assert [one.process.wait(WAIT_S) for one in cluster.nodes] == [0, 0]


@pytest.mark.long
def test_non_loopback_node_requires_certificates(
    capsys: pytest.CaptureFixture[str], monkeypatch
) -> None:
    # The signal handlers and their thread would stay in pytest's process.
    monkeypatch.setattr("map_reduce.server.serve.set_on_signal", lambda *_: None)
    # The hint must not suggest "--host 0.0.0.0", which is rejected even with certificates.
    for host, named in ("0.0.0.0", "ADDRESS"), ("192.0.2.1", "192.0.2.1"):
        assert main(["node", "--host", host]) == 2
        output = capsys.readouterr().err
        assert "map-reduce certs init" in output
        assert f"map-reduce certs issue NAME --host {named}" in output


def test_unusable_certificates_fail_at_startup(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match="there is no"):
        ServerInterface("127.0.0.1:9", certs=tmp_path, quiet=True)


class PostedBefore:
    """A fake pending request with a preset response."""

    peer = Address("127.0.0.1", 1)
    deadline = 0.0

    def __init__(self, answer: Message) -> None:
        self._answer = answer

    def read(self) -> Message:
        if isinstance(self._answer, Busy):
            raise Unreachable("it has ended")
        return self._answer


@pytest.mark.parametrize(
    ("answer", "repeated"), [(Done(), 0), (NoJob("a job"), 1), (Busy(), 1)], ids=str
)
def test_background_request_is_resent_unless_it_succeeded(answer: Message, repeated: int) -> None:
    with contextlib.closing(embed(ClusterConfig(), NodeConfig(slots=1))) as access:
        asked_again: list[bool] = []
        for settle in (access.flush, access.close):
            access.defer_response(PostedBefore(answer), lambda: asked_again.append(True))  # type: ignore[arg-type]
            assert not asked_again
            settle()
            assert len(asked_again) == repeated
            asked_again.clear()


@pytest.mark.long
def test_data_folder_created_by_node_is_private(tmp_path: Path) -> None:
    folder = tmp_path / "made" / "data"
    with contextlib.closing(embed(ClusterConfig(), NodeConfig(slots=1, data_folder=folder))):
        assert stat.S_IMODE(folder.stat().st_mode) == 0o700


@pytest.mark.parametrize(
    ("wrong", "why"),
    [
        ({"partitions": 1 << 40}, "partitions for each"),
        ({"job_id": "../.."}, "belongs to job '../..'"),
    ],
)
def test_master_rejects_forged_job_specification(wrong: dict[str, Any], why: str) -> None:
    """A forged specification could exhaust each master's memory, or impersonate another job."""
    with contextlib.closing(embed(ClusterConfig(), NodeConfig(slots=1))) as access:
        node = access.members()[0]
        replica = access.peers.request(node.address, GetReplica(), ReplicaInfo).replica
        birth = Birth(b"about", bytes(16), (replica,))
        right = {"job_id": birth.name, "birth": birth.encode(), "partitions": 1, "plan": None}
        spec = msgspec.structs.replace(sample(JobSpec), **right | wrong)
        ref = access.blocks.put(birth.name, msgspec.msgpack.encode(spec))
        access.peers.request(node.address, SubmitJob(birth.name, ref), Done)
        handle = JobHandle(access, SubmittedJob(birth.name, None), "x", show_progress=False)
        with pytest.raises(JobLostError, match=why):
            handle.result(WAIT_S)
