"""A standalone node's simplified ring and repair services behave like a one-node ring."""

from __future__ import annotations

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest
from waiting import eventually

from map_reduce import reducers
from map_reduce.client.server_interface import ServerInterface
from map_reduce.dht.blocks import disk_space
from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.blocks.repair import BlockRepair, RepairPace
from map_reduce.dht.blocks.store import MemoryBlockStore
from map_reduce.dht.records.record import Record
from map_reduce.dht.transport.clock import MonotonicClock
from map_reduce.dht.transport.peers import Peers
from map_reduce.dht.transport.standalone import StandaloneTransport
from map_reduce.errors import NotListening, Refused, Undecided
from map_reduce.messages import (
    BlockRef,
    EndedJob,
    FindSuccessor,
    GetJob,
    GetNeighbours,
    GetRingView,
    Ping,
    Rejected,
    Request,
    names,
)
from map_reduce.messages.identifiers import Address, Member, digest_of, identifier_of
from map_reduce.server.clustered import build_ring
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.server.standalone import StandaloneRepair, StandaloneRing

ME = Member(Address("embedded", 1), 7)
JOB = f"{3:064x}"


def peers() -> Peers:
    return Peers(StandaloneTransport(), timeout_s=1, me=ME)


def test_standalone_ring_responds_like_one_node_ring() -> None:
    clock, cluster = MonotonicClock(), ClusterConfig()
    lone, whole = StandaloneRing(peers(), clock, cluster), build_ring(peers(), clock, cluster)
    whole.create()
    assert lone.view() == whole.view()
    assert lone.members() == whole.members()
    place = identifier_of("a block")
    assert lone.locate(place) == whole.locate(place)
    target = place.to_bytes(20, "big")
    for message in (FindSuccessor(target), GetNeighbours(), GetRingView(), Ping(), GetJob(JOB)):
        assert lone.handle(message, None) == whole.handle(message, None)


def lone(store: MemoryBlockStore, *given: Any) -> StandaloneRepair:
    return StandaloneRepair(
        ME, store, MonotonicClock(), NodeConfig(), *given, DiskSpaceMonitor([Path("/")], 0)
    )


def whole(store: MemoryBlockStore, end_job: Any, changed: Any) -> BlockRepair:
    return BlockRepair(
        peers=peers(),
        view=lambda: (ME, (ME,)),
        store=store,
        clock=MonotonicClock(),
        replicas=5,
        pace=RepairPace(0.0, 1.0, 1e9, 0.0),
        end_job=end_job,
        changed=changed,
    )


@pytest.mark.parametrize("repair_of", [lone, whole])
def test_blocks_of_finished_job_are_rejected(
    repair_of: Callable[..., StandaloneRepair | BlockRepair],
) -> None:
    ended: list[tuple[str, bool]] = []
    changed: list[str] = []
    store = MemoryBlockStore()
    repair = repair_of(store, lambda job_id, blocks: ended.append((job_id, blocks)), changed.append)
    ref = BlockRef(names.specification(JOB), 1, digest_of(b"a"))
    assert repair.refuses(ref) is None
    store.put_chunk(ref, 0, b"a")
    assert changed == [ref.name]
    assert repair.refuses(ref) is None
    other = BlockRef(ref.name, 1, digest_of(b"b"))
    assert repair.refuses(other) == Rejected(f"{ME} has different data under the name {ref.name}")
    over, forgotten = repair.deletions.is_over, repair.deletions.is_forgotten
    assert (over(JOB), forgotten(JOB)) == (False, False)
    repair.ended(EndedJob(JOB, False))
    assert (over(JOB), forgotten(JOB)) == (True, False)
    repair.ended(EndedJob(JOB, True))
    assert (over(JOB), forgotten(JOB)) == (True, True)
    assert ended == [(JOB, False), (JOB, True)]
    assert "has ended" in str(repair.refuses(ref))


def test_late_write_to_a_released_job_is_refused_without_retries() -> None:
    with ServerInterface(slots=1, quiet=True) as server:
        handle = server.startup(["a"], lambda _, word: [(word, 1)], reducers.sum)
        handle.result()
        node = server._session._node.whole
        record = Record(handle.id, node.records.choose_members(identifier_of(handle.id)))
        handle.release()
        eventually(lambda: node.repair.deletions.is_forgotten(handle.id))
        # Until the node has discarded its ballot for the record, it writes without reading first.
        with pytest.raises((Refused, Undecided), match="was deleted"):
            node.records.change(record, lambda _: b"fetched")


def test_standalone_transport_cannot_contact_other_nodes() -> None:
    with pytest.raises(NotListening):
        StandaloneTransport().call(Address("other", 1), Request("", None, Ping()), 1.0)


@pytest.mark.long
def test_embedded_node_with_data_folder_accepts_input_on_nearly_full_disk(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(disk_space, "RESERVE_FRACTION_MAX", 1.0)
    monkeypatch.setenv("MR_DATA_FOLDER", str(tmp_path))
    monkeypatch.setenv("MR_DISK_KEEP_MB", str(shutil.disk_usage(tmp_path).total >> 20))
    with ServerInterface("embedded", quiet=True) as server:
        job = server.startup(["a b", "b"], lambda number, line: [(line, 1)], reducers.sum)
        assert job.result(30) == {"a b": 1, "b": 1}
