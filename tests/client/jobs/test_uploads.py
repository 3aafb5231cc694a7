"""A script uploads large data once, and every node of the replica group receives it."""

from __future__ import annotations

import os
import subprocess
import sys

import pytest
from waiting import eventually

from map_reduce.dht.blocks.disk_store import KEPT
from map_reduce.messages import LARGE_BYTES_MIN, BlockRef, BuildBlocks, PutChunk, names
from map_reduce.messages.identifiers import digest_of
from map_reduce.messages.timeouts import SCRIPT_ABSENT_S
from map_reduce.pickling.buffers import pack
from map_reduce.testing import ChaosCluster

pytestmark = [pytest.mark.long, pytest.mark.posix]

NODES = 3


@pytest.fixture(scope="module")
def ring():
    with ChaosCluster(NODES, keep_data=True) as cluster:
        yield cluster


class Script:
    """A client that measures its uploads in multiples of the size of ``data``."""

    def __init__(self, server):
        self.server = server
        self.data = os.urandom(2 * LARGE_BYTES_MIN)
        self.peers = server._session.peers
        self._sizes = []
        send_series = self.peers.send_series

        def count(peer, messages, *rest):
            replies = send_series(peer, messages, *rest)
            self._sizes += [len(one.data) for one in messages if isinstance(one, PutChunk)]
            return replies

        self.peers.send_series = count

    @property
    def sent(self):
        return round(sum(self._sizes) / len(self.data), 1)

    def store(self, data, are_functions=False):
        ref = BlockRef(names.input_block(os.urandom(32).hex(), 0), len(data), digest_of(data))
        self.server._session.uploads.store({ref: data}, are_functions=are_functions)
        return ref


@pytest.fixture
def script(ring):
    with ring.server() as server:
        yield Script(server)


def find_files(ring, pattern):
    return [path for node in ring.running for path in node.data_folder.glob(pattern)]


def count_copies(ring, ref):
    paths = find_files(ring, f"*{names.get_job_id(ref.name)}*")
    return sum(digest_of(path.read_bytes()) == ref.digest for path in paths)


def test_an_input_is_sent_again_only_if_it_has_changed(script):
    items = [bytearray(script.data)]
    for _ in range(2):
        assert script.server.read(items).map(sum).collect() == [sum(items[0])]
    assert script.sent == 1
    items[0][5] ^= 1
    assert script.server.read(items).map(sum).collect() == [sum(items[0])]
    assert script.sent == 2


def test_identical_blocks_of_two_jobs_share_one_file_per_node(ring, script):
    refs = [script.store(script.data) for _ in range(2)]
    assert [count_copies(ring, ref) for ref in refs] == [NODES, NODES]
    files = {path.stat().st_ino for path in find_files(ring, f"**/{refs[0].digest.hex()}*")}
    assert (len(files), script.sent) == (NODES, 1)


def test_array_shared_by_different_functions_is_uploaded_once(ring, script):
    for code in (b"short", b"longer" * 99):
        ref = script.store(pack(code, [memoryview(script.data)], 0), are_functions=True)
        assert count_copies(ring, ref) == NODES
    assert script.sent == 1


@pytest.mark.parametrize(("losses", "sent"), [(1, 1), (NODES, 2)])
def test_damaged_cached_upload_is_restored_from_another_node_or_script(ring, script, losses, sent):
    digest = script.store(script.data).digest
    for path in find_files(ring, f"{KEPT}/{digest.hex()}*")[:losses]:
        # Unlink before writing, so that the hard-linked original block stays intact.
        path.unlink()
        path.write_bytes(bytes(len(script.data)))
    assert count_copies(ring, script.store(script.data)) == NODES
    assert script.sent == sent


def test_script_uploads_block_directly_if_nodes_do_not_assemble_it(ring, script):
    send = script.peers.send

    def order_nothing(peer, message, *rest):
        is_order = isinstance(message, BuildBlocks)
        return send(peer, BuildBlocks(message.name, ()) if is_order else message, *rest)

    script.peers.send = order_nothing
    assert count_copies(ring, script.store(script.data)) == NODES


@pytest.mark.slow
def test_cached_uploads_are_deleted_only_after_their_script_dies(ring, script):
    digest = script.store(script.data).digest
    earlier = {*find_files(ring, f"{KEPT}/*kept*")}
    code = f"""import os, map_reduce
server = map_reduce.ServerInterface("{ring.running[0].address}")
server.read([os.urandom({LARGE_BYTES_MIN})]).count()
os.kill(os.getpid(), 9)"""
    subprocess.run([sys.executable, "-c", code], check=False, timeout=120)
    killed = {*find_files(ring, f"{KEPT}/*kept*")} - earlier
    assert len(killed) == NODES
    eventually(lambda: not any(path.exists() for path in killed), 10 * SCRIPT_ABSENT_S)
    assert len(find_files(ring, f"{KEPT}/{digest.hex()}*")) == NODES


@pytest.mark.slow
def test_upload_is_resent_if_receiving_node_dies():
    with ChaosCluster(NODES, keep_data=True) as ring, ring.server() as server:
        script = Script(server)
        send_series = script.peers.send_series

        def kill_first_receiver(peer, *rest):
            script.peers.send_series = send_series
            replies = send_series(peer, *rest)
            ring.kill(ring.node_at(peer))
            return replies

        script.peers.send_series = kill_first_receiver
        assert count_copies(ring, script.store(script.data)) == NODES - 1
        assert script.sent == 2
