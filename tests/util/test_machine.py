"""Tests the detection of resource limits under cgroups v1 and v2."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

from map_reduce.system import machine
from map_reduce.system.machine import CgroupMemory, MemoryHeadroom, memory_bytes, processors

MIB = 1 << 20


class Groups:
    def __init__(self, folder: Path) -> None:
        self.folder = folder / "cgroup"
        self.folder.mkdir()
        self.cgroup_file = folder / "cgroup_file"
        self.cgroup_file.write_text("")

    def write(self, name: str, text: object) -> None:
        path = self.folder / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{text}\n")

    def memory_mb(self) -> float:
        return memory_bytes(self.folder, self.cgroup_file) / MIB

    def processors(self) -> int:
        return processors(self.folder, self.cgroup_file)


@pytest.fixture
def groups(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Groups:
    monkeypatch.setattr(os, "sched_getaffinity", lambda pid: range(8), raising=False)
    return Groups(tmp_path)


def test_whole_machine_is_available_without_cgroups(groups: Groups) -> None:
    groups.cgroup_file.unlink()
    assert groups.processors() == 8
    assert groups.memory_mb() > 100


def test_cgroup_v2_uses_tightest_limit_of_all_ancestors(groups: Groups) -> None:
    groups.cgroup_file.write_text("0::/user/service\n")
    groups.write("cgroup.controllers", "cpu memory")
    groups.write("user/service/memory.max", "max")
    groups.write("user/service/cpu.max", "600000 100000")
    groups.write("user/memory.max", 64 * MIB)
    groups.write("user/cpu.max", "250000 100000")
    assert (groups.memory_mb(), groups.processors()) == (64, 3)
    groups.write("user/service/memory.high", 32 * MIB)
    groups.write("cpu.max", "50000 100000")
    assert (groups.memory_mb(), groups.processors()) == (32, 1)


def test_cgroup_v1_uses_tightest_limit_of_all_ancestors(groups: Groups) -> None:
    groups.cgroup_file.write_text("5:cpu,cpuacct:/a/b\n4:memory:/a/b\n1:name=systemd:/x\n0::/\n")
    groups.write("memory/a/b/memory.limit_in_bytes", 9223372036854771712)
    groups.write("memory/a/memory.limit_in_bytes", 64 * MIB)
    groups.write("memory/memory.limit_in_bytes", 9223372036854771712)
    groups.write("cpu,cpuacct/a/b/cpu.cfs_quota_us", -1)
    groups.write("cpu,cpuacct/a/b/cpu.cfs_period_us", 100000)
    groups.write("cpu,cpuacct/a/cpu.cfs_quota_us", 150000)
    groups.write("cpu,cpuacct/a/cpu.cfs_period_us", 100000)
    assert (groups.memory_mb(), groups.processors()) == (64, 2)


def test_limit_is_found_when_container_cgroup_is_mounted_as_root(groups: Groups) -> None:
    groups.cgroup_file.write_text("4:memory:/docker/0123\n0::/../other\n")
    groups.write("memory/memory.limit_in_bytes", 64 * MIB)
    groups.write("unified/memory.max", 48 * MIB)
    assert groups.memory_mb() == 48


def test_cgroup_v1_limit_of_hidden_parent_applies(groups: Groups) -> None:
    groups.cgroup_file.write_text("4:memory:/ecs/task/container\n")
    groups.write("memory/memory.limit_in_bytes", 9223372036854771712)
    groups.write("memory/memory.usage_in_bytes", 60 * MIB)
    groups.write("memory/memory.memsw.usage_in_bytes", 60 * MIB)
    limits = f"hierarchical_memory_limit {64 * MIB}\nhierarchical_memsw_limit {64 * MIB}"
    groups.write("memory/memory.stat", f"cache 0\n{limits}")
    assert groups.memory_mb() == 64
    room = CgroupMemory(groups.folder, groups.cgroup_file)
    assert room.measure_headroom() == MemoryHeadroom(4 * MIB, 64 * MIB)


def test_cgroup_v1_own_limit_can_be_raised_later(groups: Groups) -> None:
    groups.cgroup_file.write_text("4:memory:/docker/0123\n")
    groups.write("memory/memory.limit_in_bytes", 32 * MIB)
    groups.write("memory/memory.stat", f"hierarchical_memory_limit {32 * MIB}")
    room = CgroupMemory(groups.folder, groups.cgroup_file)
    groups.write("memory/memory.limit_in_bytes", 64 * MIB)
    assert room.measure_headroom().limit_bytes == 64 * MIB


def test_cgroup_v2_headroom_comes_from_fullest_group(
    groups: Groups, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups.cgroup_file.write_text("0::/pod/container\n")
    groups.write("cgroup.controllers", "cpu memory")
    for group, limit_mb, used_mb in (("pod", 64, 60), ("pod/container", 32, 8)):
        groups.write(f"{group}/memory.max", limit_mb * MIB)
        groups.write(f"{group}/memory.current", used_mb * MIB)
        groups.write(f"{group}/memory.stat", f"anon 5\nactive_file {MIB}\ninactive_file {MIB}")
    monkeypatch.setattr(machine, "MEMINFO", groups.folder / "meminfo")
    groups.write("meminfo", "SwapTotal: 0 kB\nSwapFree: 0 kB")
    room = CgroupMemory(groups.folder, groups.cgroup_file)
    assert room.measure_headroom() == MemoryHeadroom(6 * MIB, 64 * MIB), "files count as free"
    groups.write("pod/memory.swap.max", 8 * MIB)
    groups.write("pod/memory.swap.current", 5 * MIB)
    groups.write("meminfo", "SwapTotal: 9999 kB\nSwapFree: 9999 kB")
    assert room.measure_headroom() == MemoryHeadroom(9 * MIB, 64 * MIB)
    groups.write("pod/memory.max", "max")
    groups.write("pod/container/memory.max", "max")
    assert room.measure_headroom() is None


def test_cgroup_v1_headroom_includes_page_cache_and_swap(
    groups: Groups, monkeypatch: pytest.MonkeyPatch
) -> None:
    groups.cgroup_file.write_text("4:memory:/docker/0123\n")
    groups.write("memory/memory.limit_in_bytes", 64 * MIB)
    groups.write("memory/memory.usage_in_bytes", 60 * MIB)
    groups.write("memory/memory.stat", f"active_file 7\ntotal_inactive_file {MIB}")
    groups.write("memory/cgroup.procs", "7\n8")
    room = CgroupMemory(groups.folder, groups.cgroup_file)
    assert room.processes() == [7, 8]
    groups.write("memory/memory.memsw.limit_in_bytes", 72 * MIB)
    groups.write("memory/memory.memsw.usage_in_bytes", 65 * MIB)
    monkeypatch.setattr(machine, "MEMINFO", groups.folder / "meminfo")
    for free_mb, left_mb in ((0, 5), (2, 7), (100, 8)):
        groups.write("meminfo", f"SwapFree: {free_mb << 10} kB")
        assert room.measure_headroom() == MemoryHeadroom(left_mb * MIB, 64 * MIB)


@pytest.mark.parametrize("version", [1, 2])
def test_reclaimable_kernel_memory_counts_as_free(
    groups: Groups, monkeypatch: pytest.MonkeyPatch, version: int
) -> None:
    if version == 1:
        groups.cgroup_file.write_text("4:memory:/\n")
        groups.write("memory/memory.limit_in_bytes", 64 * MIB)
        groups.write("memory/memory.usage_in_bytes", 63 * MIB)
        groups.write("memory/memory.kmem.usage_in_bytes", 40 * MIB)
        groups.write("memory/memory.stat", f"total_inactive_file {MIB}")
    else:
        groups.cgroup_file.write_text("0::/\n")
        groups.write("cgroup.controllers", "memory")
        groups.write("memory.max", 64 * MIB)
        groups.write("memory.current", 63 * MIB)
        slabs = f"slab_reclaimable {40 * MIB}\nslab_unreclaimable {5 * MIB}\nslab {45 * MIB}"
        groups.write("memory.stat", f"inactive_file {MIB}\n{slabs}")
    monkeypatch.setattr(machine, "MEMINFO", groups.folder / "meminfo")
    groups.write("meminfo", "SwapFree: 0 kB")
    room = CgroupMemory(groups.folder, groups.cgroup_file)
    assert room.measure_headroom() == MemoryHeadroom(42 * MIB, 64 * MIB)
    assert not machine.is_memory_tight(room)


def test_cgroup_without_usage_statistics_is_not_monitored(groups: Groups) -> None:
    groups.cgroup_file.write_text("0::/pod\n")
    groups.write("cgroup.controllers", "memory")
    groups.write("pod/memory.max", 64 * MIB)
    room = CgroupMemory(groups.folder, groups.cgroup_file)
    assert room.measure_headroom() is None
    assert room.processes() == []


LOOKS_AMONG_THREADS = """
import gc, sys, threading, time
from map_reduce.util.gc_pause import get_thread_frame as frame_of

looks = False

def lets_others_run(phase, info):
    if looks:
        time.sleep(0.001)

def start_threads():
    while not done:
        threading.Thread(target=int).start()

done = False
gc.callbacks.append(lets_others_run)
starting = threading.Thread(target=start_threads, daemon=True)
starting.start()
for _ in range(300):
    gc.set_threshold(1)
    looks = True
    frame = frame_of(threading.get_ident())
    looks = False
    gc.set_threshold(700)
    assert frame.f_back is sys._getframe()
done = True
"""


@pytest.mark.long
def test_inspecting_thread_frames_does_not_deadlock():
    """On Python 3.11, a garbage collection inside sys._current_frames can deadlock."""
    subprocess.run([sys.executable, "-c", LOOKS_AMONG_THREADS], check=True, timeout=60)


@pytest.mark.long
@pytest.mark.linux
def test_node_memory_usage_includes_its_workers(monkeypatch, tmp_path):
    no_groups = tmp_path, tmp_path / "cgroup"
    used_mb = machine.read_process_memory(os.getpid()) >> 20
    monkeypatch.setenv(machine.NODE_MEMORY_VARIABLE, f"{os.getpid()} {2 * used_mb + 500}")
    assert machine.memory_bytes(*no_groups) == (2 * used_mb + 500) << 20
    room = machine.CgroupMemory(*no_groups)
    before = room.measure_headroom().left_bytes
    code = "data = b'x' * (100 << 20); print(flush=True); input()"
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([sys.executable, "-c", code], **pipes) as worker:
        worker.stdout.readline()
        processes, taken = room.processes(), before - room.measure_headroom().left_bytes
        worker.communicate(b"\n")
    assert worker.pid in processes
    assert taken > 50 << 20
