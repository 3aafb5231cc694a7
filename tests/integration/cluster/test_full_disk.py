"""What nodes delete and keep when their disks are full."""

from __future__ import annotations

import random
from pathlib import Path

import pytest
from memory_ring import MemoryRing

from map_reduce import Options
from map_reduce.client.inputs.describe import describe_inputs
from map_reduce.client.inputs.pending_blocks import PendingBlocks
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.submission import submit
from map_reduce.dht.blocks.disk_space import DiskSpace
from map_reduce.errors import JobLostError, Unreachable
from map_reduce.job import Job

pytestmark = pytest.mark.long

WAIT_S = 60.0
DISK_BYTES = 400_000


def noise(number: int, size_bytes: int) -> list[tuple[int, bytes]]:
    return [(size_bytes, random.Random(size_bytes).randbytes(size_bytes))]


def first(key: int, values: list[bytes]) -> bytes:
    return values[0]


def space(folder: Path) -> DiskSpace:
    sizes = [path.stat().st_size for path in [*folder.iterdir()] if path.is_file()]
    return DiskSpace(DISK_BYTES, DISK_BYTES - sum(sizes))


@pytest.mark.real_time("results expire after a second")
def test_full_disk_deletes_expired_results_so_new_job_can_run(tmp_path: Path) -> None:
    ring = MemoryRing(2, tmp_path)

    def start(size_bytes: int, ttl_s: float | None = None) -> JobHandle:
        job = Job(noise, first, options=Options(result_ttl_s=ttl_s))
        submitted = submit(ring.access, job, describe_inputs([size_bytes]), 2)
        return JobHandle(ring.access, submitted, "", show_progress=False)

    try:
        kept, expires = start(DISK_BYTES // 4), start(DISK_BYTES * 3 // 4, ttl_s=1)
        for job in (kept, expires):
            job.wait(WAIT_S)
        rooms = [node.repair._room for node in ring.nodes]
        for room in rooms:
            room._measure = space
        assert ["is full" in room.refusal() for room in rooms] == [True, True]
        assert start(1).result(WAIT_S) == dict(noise(0, 1))
        with pytest.raises(JobLostError, match="have expired"):
            expires.result(WAIT_S)
        assert kept.result(WAIT_S) == dict(noise(0, DISK_BYTES // 4))
    finally:
        ring.close()


def test_oversized_input_error_reports_required_disk_space(tmp_path: Path) -> None:
    ring = MemoryRing(2, tmp_path)
    try:
        ring.access.blocks._store_s_max = 0.0
        ring.access.members()
        for node in ring.nodes:
            node.repair._room._measure = lambda folder: DiskSpace(1 << 30, 0)
        pending = PendingBlocks(ring.access)
        pending.put(f"{'a' * 64}/input/0", bytes(2 << 20))
        with pytest.raises(Unreachable, match="needs 4 MiB on the disks"):
            pending.flush()
    finally:
        ring.close()
