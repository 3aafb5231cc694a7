"""Measure the processors and the memory that this process can use.

Besides the machine itself, control groups of containers, services and users set limits. A group's
limits also hold for the groups inside it, so the lowest limit of all parents counts. Linux has two
versions of control groups, and a machine can use both at once::

    version 1    /sys/fs/cgroup/memory/GROUP/memory.limit_in_bytes     a tree for each controller
    version 2    /sys/fs/cgroup/GROUP/memory.max                       one tree
"""

from __future__ import annotations

import math
import os
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

GROUPS = Path("/sys/fs/cgroup")
PROCESS_CGROUPS = Path("/proc/self/cgroup")
MEMINFO = Path("/proc/meminfo")
STATM = "/proc/self/statm"

SPARE_SHARE = 0.1
"""The share of the machine's memory to leave free for other programs."""

CROWDED_SHARE, CROWDED_BYTES_MAX = 4, 512 << 20
"""Processes without work end if less than this part of the memory is left, and less than this."""


def processors(groups: Path = GROUPS, cgroup_file: Path = PROCESS_CGROUPS) -> int:
    """Return the number of processors that this process can use, at least one; a part of one counts
    as one."""
    if hasattr(os, "sched_getaffinity"):
        count = len(os.sched_getaffinity(0))
    else:
        count = os.cpu_count() or 1
    quotas = [math.ceil(quota) for quota in _read_cpu_quotas(groups, cgroup_file)]
    return max(1, min([count, *quotas]))


def processor_share(workers: int) -> int:
    """Return how many processors each of so many workers has, at least one."""
    return max(1, processors() // max(1, workers))


def find_gpus(setting: str = "", devices: str = "/dev") -> tuple[str, ...]:
    """Return the GPUs that this process can give to workers, as CUDA names them.

    Args:
        setting: their names with commas between them, or "none"; "": find them.
    """
    listed = setting or os.environ.get("CUDA_VISIBLE_DEVICES")
    if listed is None:
        files = os.listdir(devices) if os.access(devices, os.R_OK) else []
        count = sum(name.startswith("nvidia") and name[6:].isdecimal() for name in files)
        return tuple(map(str, range(count)))  # CUDA counts from 0, whatever a container was given
    gpus: dict[str, None] = {}
    for name in listed.replace(",", " ").split():
        if not (name.isdecimal() or name.startswith(("GPU-", "MIG-"))):
            break  # as CUDA does, for example at -1
        gpus[name] = None
    return tuple(gpus)


def memory_bytes(groups: Path = GROUPS, cgroup_file: Path = PROCESS_CGROUPS) -> int:
    """Return the machine's memory, or this process's limit if it is lower."""
    machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    names = ("memory.max", "memory.high", "memory.limit_in_bytes")
    bounds = [
        number
        for folder in _find_cgroups("memory", groups, cgroup_file)
        for name in names
        for number in _read_numbers(folder / name)[:1]
    ]
    return min([machine, *bounds])


def is_machine_low_on_memory() -> bool:
    """Whether little memory is left on the machine; False if unknown."""
    available_bytes, total_bytes = _read_machine_memory()
    return available_bytes < SPARE_SHARE * total_bytes


def _read_machine_memory() -> tuple[float, float]:
    """The machine's available and total bytes; infinite if unknown."""
    try:
        with open(MEMINFO, "rb") as file:
            numbers = dict(line.split()[:2] for line in file)
        return int(numbers[b"MemAvailable:"]) << 10, int(numbers[b"MemTotal:"]) << 10
    except (OSError, KeyError):
        return math.inf, math.inf


def read_process_memory(pid: int) -> int:
    """Return how many bytes of memory a process uses; 0 if unknown or it has ended.

    Mapped files on disk do not count: processes share them, and the kernel can drop their pages.
    """
    try:
        with open(f"/proc/{pid}/status", "rb", buffering=0) as file:
            lines = file.readall().splitlines()
    except OSError:
        return 0
    sizes_kb = dict(line.split()[:2] for line in lines if line.endswith(b" kB"))
    return (int(sizes_kb.get(b"VmRSS:", 0)) - int(sizes_kb.get(b"RssFile:", 0))) << 10


def read_private_pages() -> int:
    """Return how many pages of memory this process uses, without those of mapped files."""
    file = os.open(STATM, os.O_RDONLY | os.O_CLOEXEC)
    try:
        _, resident, shared, _ = os.read(file, 128).split(b" ", 3)
        return int(resident) - int(shared)
    finally:
        os.close(file)


class MemoryHeadroom(NamedTuple):
    """The limit of a control group, and how much memory is left below it."""

    left_bytes: int
    limit_bytes: int


class CgroupMemory:
    """Measures how much memory the process's control groups leave at present.

    File contents that the kernel keeps in memory count as free, since it drops them when memory is
    needed. So does the swap space that a group can use.
    """

    def __init__(self, groups: Path = GROUPS, cgroup_file: Path = PROCESS_CGROUPS) -> None:
        self._machine = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
        self._groups = [
            kind(folder)
            for folder in _find_cgroups("memory", groups, cgroup_file)
            for kind in (_CgroupV1, _CgroupV2)
            if (folder / kind.limit).exists()
        ]

    def look(self) -> MemoryHeadroom | None:
        """Return the headroom of the fullest group; None if no group is known to have a limit."""
        headrooms = []
        for group in self._groups:
            limit = group.number(group.limit)
            if limit < self._machine:
                with suppress(OSError):
                    headrooms.append(MemoryHeadroom(int(group.left(limit)), int(limit)))
        return min(headrooms, default=None)

    def processes(self) -> list[int]:
        """The processes in this process's own group; none if the system does not tell."""
        with suppress(OSError):  # as for groups of threads
            return self._groups[0].processes() if self._groups else []
        return []


def is_memory_tight(room: CgroupMemory) -> bool:
    """Whether so much memory is used that processes without work should end."""
    now = room.look()
    if now is None:
        return is_machine_low_on_memory()
    return now.left_bytes < min(CROWDED_BYTES_MAX, now.limit_bytes // CROWDED_SHARE)


def has_memory_for(size_bytes: int, room: CgroupMemory) -> bool:
    """Whether another process of this size fits, and memory is not tight already."""
    now = room.look()
    left_bytes = min(_read_machine_memory()[0], math.inf if now is None else now.left_bytes)
    return size_bytes < left_bytes and not is_memory_tight(room)


class _CgroupV2:
    """The memory of a control group of version 2."""

    limit, used = "memory.max", "memory.current"
    file_cache = "active_file ", "inactive_file "

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def number(self, name: str, default: float = math.inf) -> float:
        """The number in a file, if there is one."""
        return next(iter(_read_numbers(self._folder / name)), default)

    def processes(self) -> list[int]:
        return [int(line) for line in (self._folder / "cgroup.procs").read_text().splitlines()]

    def left(self, limit: float) -> float:
        statistics = (self._folder / "memory.stat").read_text().splitlines()
        file_cache = sum(
            int(line.split()[1]) for line in statistics if line.startswith(self.file_cache)
        )
        left = limit - self.number(self.used, 0) + file_cache
        return left + min(_free_swap(), max(0, self.swap_left(limit)))

    def swap_left(self, limit: float) -> float:
        return self.number("memory.swap.max") - self.number("memory.swap.current", 0)


class _CgroupV1(_CgroupV2):
    """The memory of a control group of version 1, which limits memory and swap together."""

    limit, used = "memory.limit_in_bytes", "memory.usage_in_bytes"
    file_cache = "total_active_file ", "total_inactive_file "

    def swap_left(self, limit: float) -> float:
        both = self.number("memory.memsw.limit_in_bytes")
        swap_used = self.number("memory.memsw.usage_in_bytes", 0) - self.number(self.used, 0)
        return both - limit - swap_used


def _free_swap() -> int:
    lines = MEMINFO.read_text().splitlines()
    return next((int(line.split()[1]) << 10 for line in lines if line.startswith("SwapFree:")), 0)


def _read_cpu_quotas(groups: Path, cgroup_file: Path) -> Iterator[float]:
    """Yield the limits of processor time, in processors."""
    for folder in _find_cgroups("cpu", groups, cgroup_file):
        numbers = _read_numbers(folder / "cpu.max")
        numbers = numbers or [
            *_read_numbers(folder / "cpu.cfs_quota_us"),
            *_read_numbers(folder / "cpu.cfs_period_us"),
        ]
        if len(numbers) == 2 and numbers[1]:
            yield numbers[0] / numbers[1]


def _find_cgroups(controller: str, groups: Path, cgroup_file: Path) -> Iterator[Path]:
    """Yield the folders of the process's groups and of all their parents."""
    try:
        lines = cgroup_file.read_text().splitlines()
    except OSError:
        return  # not Linux
    for line in lines:
        _, controllers, path = line.split(":", 2)
        if not controllers:
            root = groups if (groups / "cgroup.controllers").exists() else groups / "unified"
        elif controller in controllers.split(","):
            root = groups / controllers
            root = root if root.exists() else groups / controller
        else:
            continue
        parts = [part for part in path.split("/") if part]
        if ".." in parts:  # the group is outside this container's view
            parts = []
        for length in range(len(parts), -1, -1):
            yield root.joinpath(*parts[:length])


def _read_numbers(file: Path) -> list[int]:
    """Return the numbers in a file; none if there is no such file, or no limit ("max" or -1)."""
    try:
        words = file.read_text().split()
    except OSError:
        return []
    return [int(word) for word in words] if all(word.isdigit() for word in words) else []
