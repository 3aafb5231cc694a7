"""Map outputs of other nodes on the same machine are read directly from disk when that is safe."""

from __future__ import annotations

import os
import random
import threading

import msgspec
import pytest
from transport_in_memory import MemoryNetwork, MemoryTransport

from map_reduce.dht.blocks.disk_store import DiskBlockStore
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.blocks.tiered_store import TieredBlockStore
from map_reduce.dht.transport.peers import Peers
from map_reduce.messages import (
    AttemptId,
    BlockRef,
    FileLocation,
    FileLocations,
    Functions,
    GetFiles,
    GetRanges,
    ReduceWork,
    Rejected,
    Request,
    Source,
    StartAttempt,
    TaskRules,
)
from map_reduce.messages.identifiers import Address, Member
from map_reduce.scheduling.runner.peer_limits import ShuffleLinks
from map_reduce.scheduling.runner.same_machine import FILE_BYTES_MIN
from map_reduce.scheduling.runner.shuffle import ShuffleClient
from map_reduce.scheduling.runner.shuffle_service import locate_files, shuffle_handlers

LARGE = 2 * FILE_BYTES_MIN
OFFSET = 5
WAIT_S = 30


def content(name, length):
    return random.Random(name).randbytes(length)


class TwoNodes:
    """A node that stores map outputs, and a second node that fetches them."""

    def __init__(self, folder, host, my_host):
        self.folder = folder
        network = MemoryNetwork()
        self.store = TieredBlockStore(
            DiskBlockStore(folder / "blocks", temporary=True), memory_bytes_max=1 << 20
        )
        self.twist = lambda request, reply: reply
        self.asked = []
        self.other, self._mine = MemoryTransport(network), MemoryTransport(network)
        self.address = self.other.listen(Address(host, 0))
        self._answers = shuffle_handlers(self.store, self.address)
        self.other.serve(self._answer)
        me = Member(Address(my_host, 99), 1)
        self.links = ShuffleLinks()
        peers = Peers(self._mine, timeout_s=WAIT_S, me=me)
        self._shuffling = ShuffleClient(
            peers, MemoryBlockStore(), self.links, lambda order: True, lambda: 0.0
        )

    def _answer(self, request: Request):
        self.asked.append(type(request.body))
        return self.twist(request.body, self._answers[type(request.body)](request.body))

    def keep(self, number, length):
        """Store a map output, and return a source for a byte range in its middle."""
        name = f"job/map/{number}"
        data = content(name, OFFSET + length + 3)
        if length >= FILE_BYTES_MIN:
            path = self.folder / f"made-{number}"
            path.write_bytes(data)
            self.store.adopt_file(BlockRef(name, len(data), b""), path)
        else:
            self.store.adopt_bytes(BlockRef(name, len(data), b""), data)
        return Source(self.address, name, OFFSET, length)

    def fetch(self, sources):
        order = StartAttempt(
            attempt=AttemptId("job", "reduce", 0, 0),
            epoch=1,
            master=self.address,
            functions=Functions(b"", None, b""),
            work=ReduceWork.of(0, 1, 1, sources),
            rules=TaskRules(timeout_s=60.0),
            careful=False,
        )
        return self._shuffling.fetch(order, order.work, self._made)

    def _made(self):
        folder = self.folder / "attempt"
        folder.mkdir(exist_ok=True)
        return folder

    def close(self):
        self._shuffling.close()
        self._mine.close()
        self.other.close()
        self.links.close()
        self.store.close()


@pytest.fixture
def nodes_at(tmp_path):
    created = []

    def make(host="127.0.0.1", my_host="127.0.0.1"):
        created.append(TwoNodes(tmp_path, host, my_host))
        return created[-1]

    yield make
    for nodes in created:
        nodes.close()


def expected(sources):
    return [content(source.name, OFFSET + source.length_bytes + 3)[OFFSET:-3] for source in sources]


def contents(result):
    came = []
    for path, at, size in result:
        with open(path, "rb") as file:
            came.append(os.pread(file.fileno(), size, at))
    return came


def test_large_outputs_are_read_in_place_and_small_outputs_are_fetched(nodes_at):
    nodes = nodes_at()
    sources = [nodes.keep(0, LARGE), nodes.keep(1, 10), nodes.keep(2, LARGE), nodes.keep(3, 0)]
    result = nodes.fetch(sources)
    assert contents(result) == expected(sources)
    assert nodes.asked == [GetFiles, GetRanges]
    theirs = [nodes.store.path_of(sources[n].name).stat().st_ino for n in (0, 2)]
    assert [result[n].path.stat().st_ino for n in (0, 2)] == theirs


def test_fetched_output_stays_readable_after_its_node_deletes_it(nodes_at):
    nodes = nodes_at()
    sources = [nodes.keep(0, LARGE)]
    result = nodes.fetch(sources)
    nodes.store.delete_prefix("job/")
    nodes.store.close()
    assert contents(result) == expected(sources)


@pytest.mark.parametrize("hosts", [("10.0.0.1", "127.0.0.1"), ("127.0.0.1", "10.0.0.2")])
def test_file_paths_are_not_requested_from_possibly_remote_node(nodes_at, hosts):
    nodes = nodes_at(*hosts)
    sources = [nodes.keep(0, LARGE)]
    assert contents(nodes.fetch(sources)) == expected(sources)
    assert set(nodes.asked) == {GetRanges}


def another_file(nodes, place):
    path = nodes.folder / "another"
    path.write_bytes(bytes(place.size_bytes))
    return msgspec.structs.replace(place, path=str(path))


def a_link_to_it(nodes, place):
    path = nodes.folder / "symbolic"
    path.symlink_to(place.path)
    return msgspec.structs.replace(place, path=str(path))


@pytest.mark.parametrize(
    "wrong",
    [
        another_file,
        a_link_to_it,
        lambda nodes, place: msgspec.structs.replace(place, path=place.path + ".gone"),
        lambda nodes, place: msgspec.structs.replace(place, path=str(nodes.folder)),
        lambda nodes, place: msgspec.structs.replace(place, path="\0"),
        lambda nodes, place: msgspec.structs.replace(place, device=place.device + 1),
        lambda nodes, place: msgspec.structs.replace(place, size_bytes=place.size_bytes + 1),
        lambda nodes, place: msgspec.structs.replace(place, size_bytes=LARGE),
        lambda nodes, place: FileLocation("", 0, 0, 0),
    ],
)
def test_mismatched_file_is_not_read_in_place(nodes_at, wrong):
    nodes = nodes_at()
    sources = [nodes.keep(0, LARGE)]

    def twist(request, reply):
        return (
            FileLocations((wrong(nodes, reply.files[0]),))
            if isinstance(reply, FileLocations)
            else reply
        )

    nodes.twist = twist
    result = nodes.fetch(sources)
    assert contents(result) == expected(sources)
    assert [path.name for path in (nodes.folder / "attempt").iterdir()] == ["sources"]


def test_file_owned_by_another_user_is_not_read_in_place(nodes_at, monkeypatch):
    nodes = nodes_at()
    sources = [nodes.keep(0, LARGE)]
    mine = os.geteuid()
    monkeypatch.setattr(os, "geteuid", lambda: mine + 1)
    assert contents(nodes.fetch(sources)) == expected(sources)
    assert GetRanges in nodes.asked


@pytest.mark.parametrize("reply", [FileLocations(()), Rejected("not here")])
def test_outputs_are_fetched_if_node_provides_no_file_paths(nodes_at, reply):
    nodes = nodes_at()
    sources = [nodes.keep(0, LARGE), nodes.keep(1, LARGE)]
    nodes.twist = lambda request, right: reply if isinstance(request, GetFiles) else right
    assert contents(nodes.fetch(sources)) == expected(sources)


def test_in_memory_output_has_no_file_path(nodes_at):
    nodes = nodes_at()
    source = nodes.keep(0, 10)
    names = GetFiles("job/map/", ("0", "1"))
    assert locate_files(nodes.store, nodes.address, names) == FileLocations(
        (FileLocation("", 0, 0, 0),) * 2
    )
    assert nodes.store.bytes_in_memory(source.name) is not None


def test_non_loopback_node_does_not_reveal_file_paths(nodes_at):
    nodes = nodes_at()
    nodes.keep(0, LARGE)
    names = GetFiles("job/map/", ("0",))
    assert locate_files(nodes.store, nodes.address, names).files[0].path
    assert locate_files(nodes.store, Address("10.0.0.5", 1), names) == FileLocations(())


def test_reading_outputs_in_place_starts_no_threads(nodes_at):
    nodes = nodes_at()
    before = {thread.name for thread in threading.enumerate()}
    nodes.fetch([nodes.keep(0, LARGE)])
    begun = {thread.name for thread in threading.enumerate()} - before
    assert not [name for name in begun if name.startswith("map-reduce-links")]
