"""Measure the processors and the memory that this process can use.

Besides the machine itself, control groups of containers, services and users set limits. A group's
limits also hold for the groups inside it, so the lowest limit of all parents counts. Linux has two
versions of control groups, and a machine can use both at once::

    version 1    /sys/fs/cgroup/memory/GROUP/memory.limit_in_bytes     a tree for each controller
    version 2    /sys/fs/cgroup/GROUP/memory.max                       one tree

A node can also be given a limit that no control group enforces (``map-reduce node --memory``). It
is treated like that of a group, whose use of memory is measured process by process.

Where there is no ``/proc``, psutil measures.
"""

from __future__ import annotations

import functools
import io
import math
import os
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.system import IS_LINUX, IS_MACOS
from map_reduce.system.names import host_name

PROC = "/proc" if IS_LINUX else os.devnull
"""Elsewhere a folder of this name could hold anything."""

GROUPS = Path("/sys/fs/cgroup")
PROCESS_CGROUPS = Path(PROC, "self/cgroup")
MEMINFO = Path(PROC, "meminfo")
STATM = f"{PROC}/self/statm"

SPARE_SHARE = 0.1
"""The share of the machine's memory to leave free for other programs."""

CROWDED_SHARE, CROWDED_BYTES_MAX = 4, 512 << 20
"""Processes without work end if less than this part of the memory is left, and less than this."""

OOM_SCORE_MORE, OOM_SCORE_MAX = 500, 1000
"""Without memory, Linux ends the process with the highest score. Workers get so much more than
their node, which may have been started with a score of its own."""

CHILDREN_INTERVAL_S = 5.0

NODE_MEMORY_VARIABLE = "MAP_REDUCE_NODE_MEMORY"
"""Tells the processes of a node its process id, and the MiB that all of them share."""

_LOCAL_FILE_SYSTEMS = frozenset(
    ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "tmpfs", "ramfs", "overlay")
)

_NETWORK_FILE_SYSTEMS = frozenset(
    ("nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "gpfs", "beegfs", "fuse.glusterfs")
)


@functools.cache
def load_psutil() -> Any:
    """Return psutil, or None: on Linux it is no dependency."""
    try:
        import psutil
    except ImportError:
        return None
    return psutil


def _physical_bytes() -> int:
    if hasattr(os, "sysconf"):
        return os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    return int(load_psutil().virtual_memory().total)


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
    """Return how many processors each of the ``workers`` gets, which is at least one."""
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
    machine = _physical_bytes()
    names = ("memory.max", "memory.high", "memory.limit_in_bytes")
    bounds = [
        number
        for folder in _find_cgroups("memory", groups, cgroup_file)
        for name in names
        for number in _read_numbers(folder / name)[:1]
    ]
    node = _NodeProcesses.from_environment()
    return min([machine, *bounds, node.limit_bytes if node else machine])


def is_machine_low_on_memory() -> bool:
    """Whether little memory is left on the machine; False if unknown."""
    available_bytes, total_bytes = read_machine_memory()
    return available_bytes < SPARE_SHARE * total_bytes


def read_machine_memory() -> tuple[float, float]:
    """The machine's available and total bytes; infinite if unknown."""
    try:
        with io.BufferedReader(io.FileIO(MEMINFO)) as file:
            numbers = dict(line.split()[:2] for line in file)
        return int(numbers[b"MemAvailable:"]) << 10, int(numbers[b"MemTotal:"]) << 10
    except (OSError, KeyError):
        if (psutil := load_psutil()) is None:
            return math.inf, math.inf
        memory = psutil.virtual_memory()
        return memory.available, memory.total


def read_process_memory(pid: int) -> int:
    """Return how many bytes of memory a process uses; 0 if unknown or it has ended.

    Mapped files on disk do not count: processes share them, and the kernel can drop their pages.
    """
    try:
        with io.FileIO(f"{PROC}/{pid}/status") as file:  # a user's test can mock ``open``
            lines = file.readall().splitlines()
    except OSError:
        return 0 if os.path.exists(STATM) else _ask_psutil(pid)
    sizes_kb = dict(line.split()[:2] for line in lines if line.endswith(b" kB"))
    return (int(sizes_kb.get(b"VmRSS:", 0)) - int(sizes_kb.get(b"RssFile:", 0))) << 10


def _ask_psutil(pid: int) -> int:
    if (psutil := load_psutil()) is not None:
        with suppress(psutil.Error):
            return _own_bytes(psutil.Process(pid))
    return 0


def _own_bytes(process: Any) -> int:
    """On Windows, ``vms`` is the private memory, used or not. On macOS, mapped files count too."""
    memory = process.memory_info()
    return int(min(memory.rss - getattr(memory, "shared", 0), memory.vms))


def find_memory_probe() -> Callable[[], int] | None:
    """Return a quick function like :func:`read_process_memory` for this process, if there is
    one."""
    if os.path.exists(STATM):
        page = os.sysconf("SC_PAGE_SIZE")
        return lambda: _read_private_pages() * page
    if (psutil := load_psutil()) is None:
        return None
    process = functools.cache(psutil.Process)
    return lambda: _own_bytes(process(os.getpid()))


def _read_private_pages() -> int:
    file = os.open(STATM, os.O_RDONLY)
    try:
        _, resident, shared, _ = os.read(file, 128).split(b" ", 3)
        return int(resident) - int(shared)
    finally:
        os.close(file)


@functools.cache
def _load_malloc_trim() -> Callable[[int], int] | None:
    try:
        import ctypes  # late: few processes need it, and Python can be built without it

        return ctypes.CDLL(None).malloc_trim if IS_LINUX else None
    except (ImportError, OSError, AttributeError):
        return None


def trim_heap() -> None:
    """Return freed memory to the system, also from the middle of the heap. Only glibc has to be
    asked for that."""
    if (trim := _load_malloc_trim()) is not None:
        trim(0)


def oom_score_of_workers() -> int:
    """The score of the workers that this process starts. Raises OSError if there are none."""
    file = os.open(f"{PROC}/self/oom_score_adj", os.O_RDONLY)
    try:
        return min(OOM_SCORE_MAX, int(os.read(file, 16)) + OOM_SCORE_MORE)
    finally:
        os.close(file)


def raise_oom_score() -> None:
    """Make the kernel end this process before its parent when memory runs out."""
    with suppress(OSError):  # not Linux, or not allowed: the kernel chooses itself
        score = b"%d" % oom_score_of_workers()
        file = os.open(f"{PROC}/self/oom_score_adj", os.O_WRONLY)
        try:
            os.write(file, score)
        finally:
            os.close(file)


def count_children_at_times() -> int:
    """Count the child processes. psutil looks at all processes for that, so the number can be some
    seconds old."""
    if not {"subprocess", "multiprocessing"} & sys.modules.keys():
        return 0
    return _count_children(time.monotonic() // CHILDREN_INTERVAL_S)


@functools.lru_cache(maxsize=1)
def _count_children(interval: float) -> int:
    psutil = load_psutil()
    return len(psutil.Process().children()) if psutil else 0


def identity() -> str:
    """Return a name that no other machine has, and that a change of the network does not change."""
    boot_id = _read_system_file(f"{PROC}/sys/kernel/random/boot_id").strip()
    return boot_id or _read_boot_id_of_macos() or host_name()


@functools.cache
def _read_boot_id_of_macos() -> str:
    """Return "" on other systems, and if it is unknown."""
    if IS_MACOS:
        with suppress(ImportError, AttributeError, OSError):
            import ctypes  # late: only macOS needs it

            value, size = ctypes.create_string_buffer(64), ctypes.c_size_t(64)
            arguments = value, ctypes.byref(size), None, ctypes.c_size_t(0)
            if ctypes.CDLL(None).sysctlbyname(b"kern.bootsessionuuid", *arguments) == 0:
                return value.value.decode()
    return ""


@functools.cache
def find_file_server(device: int) -> str:
    """Return the source of a network file system, such as "files:/home"; "" for other devices, and
    on other systems than Linux."""
    kind, source = _find_mount(device)
    return source if kind in _NETWORK_FILE_SYSTEMS else ""


def may_be_shared(device: int) -> bool:
    """Whether other machines may use this device too. Only Linux can tell."""
    kind, _ = _find_mount(device)
    return bool(kind) and kind not in _LOCAL_FILE_SYSTEMS


def is_known_to_be_local(device: int) -> bool:
    """Whether it is certain that no other machine uses this device."""
    return sys.platform == "linux" and not may_be_shared(device)


def _find_mount(device: int) -> tuple[str, str]:
    """Return the type and the source of a device's file system; both are "" if it is not listed."""
    for mount in _read_system_file(f"{PROC}/self/mountinfo").split("\n"):
        where, _, what = (part.split(" ") for part in mount.partition(" - "))
        if what[0] and where[2] == f"{os.major(device)}:{os.minor(device)}":
            return what[0], what[1]
    return "", ""


def find_mapped_file(address: int) -> str:
    """Return the present path of the file that is mapped at this address; "" if it is unknown."""
    for line in _read_system_file(f"{PROC}/self/maps").split("\n")[:-1]:
        start, end = (int(part, 16) for part in line.partition(" ")[0].split("-"))
        if start <= address < end:
            return line.split(maxsplit=5)[-1]
    return ""


def _read_system_file(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:  # not Linux
        return ""


def read_command_line(pid: int) -> str:
    """Return the arguments of a process, with spaces between them; "" if it has ended."""
    if os.path.exists(STATM):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            return os.fsdecode(Path(f"{PROC}/{pid}/cmdline").read_bytes()).replace("\0", " ")
    elif (psutil := load_psutil()) is not None:
        with suppress(psutil.Error):
            return " ".join(psutil.Process(pid).cmdline())
    return ""


class MemoryHeadroom(NamedTuple):
    """The limit of a control group, and how much memory is left below it."""

    left_bytes: int
    limit_bytes: int


class _NodeProcesses(NamedTuple):
    """A node, its fork servers and their workers, and the memory that they share."""

    pid: int
    limit_bytes: int

    @classmethod
    def from_environment(cls) -> _NodeProcesses | None:
        if not (text := os.environ.get(NODE_MEMORY_VARIABLE)):
            return None
        pid, limit_mb = map(int, text.split())
        return cls(pid, limit_mb << 20)

    def processes(self) -> list[int]:
        children = _list_children(self.pid)
        return [self.pid, *children, *(pid for child in children for pid in _list_children(child))]

    def look(self) -> MemoryHeadroom:
        """The quick measure counts shared pages once for each process. The exact one takes
        milliseconds for each gigabyte, so it is used only if the quick one leaves little room."""
        pids = self.processes()
        left_bytes = self.limit_bytes - sum(map(read_process_memory, pids))
        if left_bytes < self.limit_bytes // CROWDED_SHARE:
            left_bytes = self.limit_bytes - sum(map(_read_proportional_memory, pids))
        return MemoryHeadroom(left_bytes, self.limit_bytes)


def _list_children(pid: int) -> list[int]:
    try:
        threads = os.listdir(f"{PROC}/{pid}/task")
    except OSError:  # it has just ended
        return []
    lists = (_read_system_file(f"{PROC}/{pid}/task/{thread}/children") for thread in threads)
    return [int(child) for children in lists for child in children.split()]


def _read_proportional_memory(pid: int) -> int:
    """Like :func:`read_process_memory`, but a shared page is divided among its processes."""
    lines = _read_system_file(f"{PROC}/{pid}/smaps_rollup").splitlines()
    sizes_kb = dict(line.split()[:2] for line in lines if line.endswith(" kB"))
    if "Pss:" not in sizes_kb:
        return read_process_memory(pid)
    return (int(sizes_kb["Pss:"]) - int(sizes_kb.get("Pss_File:", 0))) << 10


class CgroupMemory:
    """Measures how much memory the process's control groups leave at present.

    File contents that the kernel keeps in memory count as free, since it drops them when memory is
    needed. So does the swap space that a group can use.
    """

    def __init__(self, groups: Path = GROUPS, cgroup_file: Path = PROCESS_CGROUPS) -> None:
        self._machine = _physical_bytes()
        self._groups = [
            kind(folder)
            for folder in _find_cgroups("memory", groups, cgroup_file)
            for kind in (_CgroupV1, _CgroupV2)
            if (folder / kind.limit).exists()
        ]
        node = _NodeProcesses.from_environment()
        limits = [self._machine, *(group.number(group.limit) for group in self._groups)]
        self._node = node if node and node.limit_bytes < min(limits) else None

    def look(self) -> MemoryHeadroom | None:
        """Return the headroom of the fullest group; None if no group is known to have a limit."""
        headrooms = [self._node.look()] if self._node else []
        for group in self._groups:
            limit = group.number(group.limit)
            if limit < self._machine:
                with suppress(OSError):
                    headrooms.append(MemoryHeadroom(int(group.left(limit)), int(limit)))
        return min(headrooms, default=None)

    def processes(self) -> list[int]:
        """The processes in this process's own group; none if the system does not tell."""
        if self._node:
            return self._node.processes()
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
    left_bytes = min(read_machine_memory()[0], math.inf if now is None else now.left_bytes)
    return size_bytes < left_bytes and not is_memory_tight(room)


class _CgroupV2:
    """The memory of a control group of version 2."""

    limit = "memory.max"
    used = "memory.current"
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

    limit = "memory.limit_in_bytes"
    used = "memory.usage_in_bytes"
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
