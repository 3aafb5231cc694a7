"""A ring with a running job withstands the attacks that work against a default Pyro4 setup."""

from __future__ import annotations

import contextlib
import json
import os
import pickle
import subprocess
import sys
from collections.abc import Iterator
from decimal import Decimal
from pathlib import Path

import psutil
import pytest
from attacks import ATTACKS
from certificate_folders import FOREIGN_AUTHORITY, make_folder
from waiting import take_time

from map_reduce.client.server_interface import ServerInterface
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.roles import Role
from map_reduce.messages import GetChunk, NoBlock, Request
from map_reduce.messages.identifiers import Address
from map_reduce.server.tokens import credentials
from map_reduce.session.local_cluster import LocalCluster
from map_reduce.shipping import items

pytestmark = pytest.mark.long

SUPPORT = Path(__file__).parents[2] / "support"
WAIT_S = 60.0
# Maximum memory growth of a node. Allows for 320 connections, most with a thread and TLS state.
MEMORY_MB_MAX = 150
ITEMS = 140
TASK_S = 0.02


def slow(number: int, item: int) -> list[tuple[int, int]]:
    take_time(TASK_S)
    return [(item % 7, item)]


def total(key: int, values: list[int]) -> int:
    return sum(values)


EXPECTED = {key: sum(range(key, ITEMS, 7)) for key in range(7)}


@contextlib.contextmanager
def attackers(addresses: list[Address], marker: Path, certs: Path) -> Iterator[dict[str, int]]:
    """Run the attacks in a subprocess, as another user if possible.

    The yielded dict contains the attack counts once the block exits.
    """
    command = [
        sys.executable,
        str(SUPPORT / "attacks.py"),
        str(marker),
        *map(str, addresses),
    ]
    with subprocess.Popen(
        [*command, "--certs", str(certs)],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), "MAP_REDUCE_TOKEN_FILE": ""},
    ) as process:
        assert process.stdout is not None
        assert process.stdout.readline() == b"attacking\n"
        attack_counts: dict[str, int] = {}
        try:
            yield attack_counts
        finally:
            output, _ = process.communicate(b"", WAIT_S)
            attack_counts.update(json.loads(output))


def ports_of(address: Address) -> list[Address]:
    """Return the addresses of a node's control and bulk daemons, which a port scan would find."""
    with contextlib.closing(PyroTransport(credentials())) as transport:
        reply = transport.call(address, Request("", None, GetChunk("x", 0, 1)), WAIT_S)
        assert isinstance(reply, NoBlock)
        plane = transport._pool.bulk_plane(address)
    assert plane is not None
    return [address, plane.at(address)]


def memory_mb(cluster: LocalCluster) -> list[float]:
    return [psutil.Process(n.process.pid).memory_info().rss / (1 << 20) for n in cluster.nodes]


@pytest.mark.slow
@pytest.mark.parametrize("proof", ["token", "certificates"])
def test_job_result_is_correct_under_unauthenticated_attacks(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, proof: str
) -> None:
    trap, marker = tmp_path / "trap", tmp_path / "marker"
    monkeypatch.setenv("PYTHONPATH", os.pathsep.join([str(SUPPORT / "trap"), *sys.path]))
    monkeypatch.setenv("MAP_REDUCE_TRAP", str(trap))
    foreign = make_folder(tmp_path / "eve", Role.CLIENT, authority=FOREIGN_AUTHORITY)
    if proof == "certificates":
        monkeypatch.setenv("MR_CERTS_FOLDER", str(make_folder(tmp_path / "n1")))
    with LocalCluster(2, slots=1) as cluster:
        ports = [port for node in cluster.nodes for port in ports_of(node.address)]
        before = memory_mb(cluster)
        with attackers(ports, marker, foreign) as attack_counts:
            with ServerInterface(str(cluster.nodes[1].address), quiet=True) as server:
                assert server.startup(list(range(ITEMS)), slow, total).result(WAIT_S) == EXPECTED
            after = memory_mb(cluster)
        assert len(cluster.running()) == 2
        for grown in (there - here for here, there in zip(before, after, strict=True)):
            assert grown < MEMORY_MB_MAX
    assert not marker.exists()
    assert not trap.exists(), trap.read_text()
    assert set(attack_counts) == {attack.__name__ for attack in ATTACKS}


def test_deserialization_trap_detects_pickle_and_marshal(tmp_path: Path) -> None:
    """Check the trap itself, because a broken trap would let the other tests pass."""
    environ = {
        **os.environ,
        "PYTHONPATH": os.pathsep.join([str(SUPPORT / "trap"), *sys.path]),
        "MAP_REDUCE_TRAP": str(tmp_path / "trap"),
    }
    code = "import pickle, marshal, zlib; pickle.loads(pickle.dumps(1)); marshal.loads(b'N')"
    subprocess.run([sys.executable, "-c", code, "node"], env=environ, check=True, timeout=WAIT_S)
    assert (tmp_path / "trap").read_text() == "__main__: loads\n" * 2


def exact_total(key: int, values: list[int]) -> Decimal:
    return Decimal(total(key, values))


def test_client_unpickles_only_results(monkeypatch: pytest.MonkeyPatch) -> None:
    opened: list[str] = []

    class Watched(items._ClassPreservingUnpickler):
        def load(self) -> object:
            opened.append(sys._getframe(2).f_globals["__name__"])
            return super().load()

    def never(*args: object, **kwargs: object) -> object:
        raise AssertionError("something is unpickled where nothing should be")

    monkeypatch.setattr(items, "_ClassPreservingUnpickler", Watched)
    for name in ("load", "loads"):
        monkeypatch.setattr(pickle, name, never)
    with (
        LocalCluster(1, slots=1) as cluster,
        ServerInterface(str(cluster.nodes[0].address), quiet=True) as server,
    ):
        job = server.startup(list(range(ITEMS // 10)), slow, exact_total)
        job.progress  # noqa: B018  reading the property queries the master
        assert opened == []
        assert job.result(WAIT_S)[0] == Decimal(sum(range(0, ITEMS // 10, 7)))
    assert set(opened) == {"map_reduce.pickling.results"}
