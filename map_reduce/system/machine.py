"""Measures the processors and memory that are available to this process.

Besides the hardware, the cgroups of containers, services and users impose limits. A cgroup's limits
also apply to its descendants, so the effective limit is the lowest one among all ancestors. Linux
has two cgroup versions, and a machine can use both simultaneously::

    version 1    /sys/fs/cgroup/memory/GROUP/memory.limit_in_bytes     one tree per controller
    version 2    /sys/fs/cgroup/GROUP/memory.max                       a single tree

A node can also have a memory limit that no cgroup enforces (``map-reduce node --memory``). It is
treated like a cgroup limit, with the usage summed over the node's processes.

On systems without ``/proc``, psutil provides the measurements.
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
"""Mount point of procfs on Linux.

On other systems this is an invalid folder, because their /proc could contain anything.
"""

GROUPS = Path("/sys/fs/cgroup")
PROCESS_CGROUPS = Path(PROC, "self/cgroup")
MEMINFO = Path(PROC, "meminfo")
STATM = f"{PROC}/self/statm"

SPARE_MEMORY_FRACTION = 0.1
"""Fraction of the machine's memory to leave free for other programs."""

TIGHT_MEMORY_DIVISOR = 4
"""Divisor of the memory limit that gives the free-memory threshold for tight memory."""

TIGHT_MEMORY_BYTES_MAX = 512 << 20
"""Upper bound for the tight-memory threshold, at which idle workers are terminated."""

OOM_SCORE_INCREMENT = 500
"""Amount by which a worker's ``oom_score_adj`` exceeds its node's.

The OOM killer picks the process with the highest score. The value is relative, because the node may
have been started with an adjusted score.
"""

OOM_SCORE_MAX = 1000

CHILDREN_INTERVAL_S = 5.0

NODE_MEMORY_VARIABLE = "MAP_REDUCE_NODE_MEMORY"
"""Environment variable with a node's pid and the memory limit, in MiB, that its processes share."""

_LOCAL_FILE_SYSTEMS = frozenset(
    ("ext2", "ext3", "ext4", "xfs", "btrfs", "zfs", "f2fs", "bcachefs", "tmpfs", "ramfs", "overlay")
)

_NETWORK_FILE_SYSTEMS = frozenset(
    ("nfs", "nfs4", "cifs", "smb3", "ceph", "lustre", "gpfs", "beegfs", "fuse.glusterfs")
)


@functools.cache
def load_psutil() -> Any:
    """Return the psutil module, or None if it is not installed. It is optional on Linux."""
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
    """Return the number of processors available to this process, rounding CPU quotas up."""
    if hasattr(os, "sched_getaffinity"):
        count = len(os.sched_getaffinity(0))
    else:
        count = os.cpu_count() or 1
    quotas = [math.ceil(quota) for quota in _read_cpu_quotas(groups, cgroup_file)]
    return max(1, min([count, *quotas]))


def processors_per_worker(workers: int) -> int:
    """Return the number of processors per worker, which is at least one."""
    return max(1, processors() // max(1, workers))


def read_process_limits(pid: int) -> tuple[object, ...]:
    """Return a Linux process's resource limits, CPU affinity and niceness. Can raise OSError."""
    assert sys.platform == "linux"
    limits = Path(f"/proc/{pid}/limits").read_bytes()
    return limits, os.sched_getaffinity(pid), os.getpriority(os.PRIO_PROCESS, pid)


def find_gpus(setting: str = "", devices: str = "/dev") -> tuple[str, ...]:
    """Return the CUDA names of the GPUs that this process can assign to workers.

    Args:
        setting: a comma-separated list of names, "none", or "" to detect the GPUs.
    """
    files = os.listdir(devices) if os.access(devices, os.R_OK) else []
    count = sum(name.startswith("nvidia") and name[6:].isdecimal() for name in files)
    # AMD's runtime prefers its own variable to CUDA's, and NVIDIA's runtime ignores it.
    for_amd = None if count else os.environ.get("HIP_VISIBLE_DEVICES")
    listed = setting or for_amd or os.environ.get("CUDA_VISIBLE_DEVICES")
    if listed is None:
        # CUDA numbers GPUs from 0, regardless of which devices a container was given.
        return tuple(map(str, range(count)))
    gpus: dict[str, None] = {}
    for name in listed.replace(",", " ").split():
        if not (name.isdecimal() or name.startswith(("GPU-", "MIG-"))):
            # Like CUDA, ignore everything from the first invalid name on, such as -1.
            break
        gpus[name] = None
    return tuple(gpus)


def memory_bytes(groups: Path = GROUPS, cgroup_file: Path = PROCESS_CGROUPS) -> int:
    """Return the machine's total memory, or this process's memory limit if that is lower."""
    machine = _physical_bytes()
    bounds: list[float] = [
        number
        for folder in _find_cgroups("memory", groups, cgroup_file)
        for number in _read_numbers(folder / "memory.high")
    ]
    bounds += [group.read_limit() for group in _list_memory_cgroups(groups, cgroup_file)]
    node = _NodeProcesses.from_environment()
    return int(min([machine, *bounds, node.limit_bytes if node else machine]))


def is_machine_low_on_memory() -> bool:
    """Return whether the machine's available memory is below ``SPARE_MEMORY_FRACTION``. False if
    unknown."""
    available_bytes, total_bytes = read_machine_memory()
    return available_bytes < SPARE_MEMORY_FRACTION * total_bytes


def read_machine_memory() -> tuple[float, float]:
    """Return the machine's available and total memory in bytes, or infinity if unknown."""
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
    """Return a process's memory usage in bytes, or 0 if it is unknown or the process has exited.

    File-backed pages are excluded, because processes share them and the kernel can reclaim them.
    """
    try:
        # Avoid the built-in open(), which a user's tests may have mocked.
        with io.FileIO(f"{PROC}/{pid}/status") as file:
            lines = file.readall().splitlines()
    except OSError:
        return 0 if os.path.exists(STATM) else _read_memory_with_psutil(pid)
    sizes_kb = dict(line.split()[:2] for line in lines if line.endswith(b" kB"))
    return (int(sizes_kb.get(b"VmRSS:", 0)) - int(sizes_kb.get(b"RssFile:", 0))) << 10


def read_process_tree_memory(pid: int) -> int:
    """Return the memory usage of a process in bytes. On Linux, it includes all descendants."""
    return read_process_memory(pid) + read_descendants_memory(pid)


def read_descendants_memory(pid: int) -> int:
    """Return the memory usage of a process's descendants in bytes. Always 0 except on Linux."""
    return sum(map(read_process_tree_memory, _list_children(pid)))


def _read_memory_with_psutil(pid: int) -> int:
    if (psutil := load_psutil()) is not None:
        with suppress(psutil.Error):
            return _private_memory_bytes(psutil.Process(pid))
    return 0


def _private_memory_bytes(process: Any) -> int:
    """Return the private memory that a ``psutil.Process`` uses, in bytes.

    On Windows, ``vms`` is the private memory, whether or not it is in use. On macOS, the result
    includes mapped files.
    """
    memory = process.memory_info()
    return int(min(memory.rss - getattr(memory, "shared", 0), memory.vms))


def find_memory_probe() -> Callable[[], int] | None:
    """Return a fast function that measures this process's memory usage, or None if unavailable."""
    if os.path.exists(STATM):
        page = os.sysconf("SC_PAGE_SIZE")
        return lambda: _read_private_pages() * page
    if (psutil := load_psutil()) is None:
        return None
    process = functools.cache(psutil.Process)
    return lambda: _private_memory_bytes(process(os.getpid()))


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
        # Imported lazily, because few processes need ctypes and Python can be built without it.
        import ctypes

        return ctypes.CDLL(None).malloc_trim if IS_LINUX else None
    except (ImportError, OSError, AttributeError):
        return None


def trim_heap() -> None:
    """Return freed heap memory to the operating system. Only glibc needs this explicit call."""
    if (trim := _load_malloc_trim()) is not None:
        trim(0)


def oom_score_of_workers() -> int:
    """Return the ``oom_score_adj`` for this process's workers. Raises OSError if unsupported."""
    file = os.open(f"{PROC}/self/oom_score_adj", os.O_RDONLY)
    try:
        return min(OOM_SCORE_MAX, int(os.read(file, 16)) + OOM_SCORE_INCREMENT)
    finally:
        os.close(file)


def raise_oom_score() -> None:
    """Make the OOM killer prefer this process to its parent."""
    # This is best effort: it fails on systems other than Linux, or without permission.
    with suppress(OSError):
        score = b"%d" % oom_score_of_workers()
        file = os.open(f"{PROC}/self/oom_score_adj", os.O_WRONLY)
        try:
            os.write(file, score)
        finally:
            os.close(file)


def count_oom_kills() -> int:
    """Return the number of processes that the kernel's OOM killer has killed, or 0 if unknown.

    The number covers the whole machine, including kills at the limit of any cgroup.
    """
    _, _, rest = _read_system_file(f"{PROC}/vmstat").partition("\noom_kill ")
    return int(rest.partition("\n")[0] or 0)


def has_had_large_child() -> bool:
    """Return whether a finished descendant's peak memory usage has exceeded this process's."""
    if sys.platform == "win32":
        return False
    import resource

    # Linux starts a child's peak at its parent's usage, so a small excess means nothing.
    own = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss
    return resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss > 1.1 * own


def count_children_cached() -> int:
    """Return the number of child processes, cached for up to ``CHILDREN_INTERVAL_S``.

    The result is cached because psutil has to scan all processes.
    """
    if not {"subprocess", "multiprocessing"} & sys.modules.keys():
        return 0
    return _count_children(time.monotonic() // CHILDREN_INTERVAL_S)


@functools.lru_cache(maxsize=1)
def _count_children(interval: float) -> int:
    psutil = load_psutil()
    return len(psutil.Process().children()) if psutil else 0


def identity() -> str:
    """Return an identifier that is unique to this machine and unaffected by network changes."""
    boot_id = _read_system_file(f"{PROC}/sys/kernel/random/boot_id").strip()
    return boot_id or _read_macos_boot_id() or host_name()


@functools.cache
def _read_macos_boot_id() -> str:
    """Return the macOS boot session UUID, or "" if it is unavailable or this is another system."""
    if IS_MACOS:
        with suppress(ImportError, AttributeError, OSError):
            # Imported lazily, because only macOS needs it.
            import ctypes

            value, size = ctypes.create_string_buffer(64), ctypes.c_size_t(64)
            if (
                ctypes.CDLL(None).sysctlbyname(
                    b"kern.bootsessionuuid", value, ctypes.byref(size), None, ctypes.c_size_t(0)
                )
                == 0
            ):
                return value.value.decode()
    return ""


@functools.cache
def find_file_server(device: int) -> str:
    """Return the mount source of a network file system, such as "files:/home".

    Returns "" for other devices, and on systems other than Linux.
    """
    kind, source = _find_mount(device)
    return source if kind in _NETWORK_FILE_SYSTEMS else ""


def may_be_shared(device: int) -> bool:
    """Return whether other machines might also mount this device. Always False except on Linux."""
    kind, _ = _find_mount(device)
    return bool(kind) and kind not in _LOCAL_FILE_SYSTEMS


def is_known_to_be_local(device: int) -> bool:
    """Return whether the device is known to be used only by this machine."""
    return sys.platform == "linux" and not may_be_shared(device)


def _find_mount(device: int) -> tuple[str, str]:
    """Return the type and mount source of a device's file system, or empty strings if unknown."""
    for mount in _read_system_file(f"{PROC}/self/mountinfo").split("\n"):
        mount_fields, _, fs_fields = (part.split(" ") for part in mount.partition(" - "))
        if fs_fields[0] and mount_fields[2] == f"{os.major(device)}:{os.minor(device)}":
            return fs_fields[0], fs_fields[1]
    return "", ""


def find_mapped_file(address: int) -> str:
    """Return the current path of the file mapped at a memory address, or "" if it is unknown."""
    for line in _read_system_file(f"{PROC}/self/maps").split("\n")[:-1]:
        start, end = (int(part, 16) for part in line.partition(" ")[0].split("-"))
        if start <= address < end:
            return line.split(maxsplit=5)[-1]
    return ""


def _read_system_file(path: str) -> str:
    try:
        with open(path, "rb") as file:
            return os.fsdecode(file.read())
    except OSError:
        # Only Linux has these files.
        return ""


def read_command_line(pid: int) -> str:
    """Return a process's command line as a space-separated string, or "" if it has exited."""
    if os.path.exists(STATM):
        with suppress(FileNotFoundError, ProcessLookupError, PermissionError):
            return os.fsdecode(Path(f"{PROC}/{pid}/cmdline").read_bytes()).replace("\0", " ")
    elif (psutil := load_psutil()) is not None:
        with suppress(psutil.Error):
            return " ".join(psutil.Process(pid).cmdline())
    return ""


class MemoryHeadroom(NamedTuple):
    """A cgroup's memory limit, and the amount of memory that is still free under that limit."""

    left_bytes: int
    limit_bytes: int


class _NodeProcesses(NamedTuple):
    """A node's process tree, including fork servers and workers, with their shared memory limit."""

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

    def measure_headroom(self) -> MemoryHeadroom:
        """Measure the free memory under the node's limit.

        The fast estimate counts shared pages once per process. The exact measurement takes
        milliseconds per gigabyte, so it is used only if the estimate shows little free memory.
        """
        pids = self.processes()
        left_bytes = self.limit_bytes - sum(map(read_process_memory, pids))
        if left_bytes < self.limit_bytes // TIGHT_MEMORY_DIVISOR:
            left_bytes = self.limit_bytes - sum(map(_read_proportional_memory, pids))
        return MemoryHeadroom(left_bytes, self.limit_bytes)


def _list_children(pid: int) -> list[int]:
    try:
        threads = os.listdir(f"{PROC}/{pid}/task")
    except OSError:
        # The process has just exited.
        return []
    lists = (_read_system_file(f"{PROC}/{pid}/task/{thread}/children") for thread in threads)
    return [int(child) for children in lists for child in children.split()]


def _read_proportional_memory(pid: int) -> int:
    """Return a process's memory usage, dividing shared pages among the processes that map them."""
    lines = _read_system_file(f"{PROC}/{pid}/smaps_rollup").splitlines()
    sizes_kb = dict(line.split()[:2] for line in lines if line.endswith(" kB"))
    if "Pss:" not in sizes_kb:
        return read_process_memory(pid)
    return (int(sizes_kb["Pss:"]) - int(sizes_kb.get("Pss_File:", 0))) << 10


class CgroupMemory:
    """Measures the free memory under this process's cgroup limits.

    The page cache and the kernel's caches of file names and inodes count as free, because the
    kernel reclaims them on demand. So does any swap space that the cgroup can use.
    """

    def __init__(self, groups: Path = GROUPS, cgroup_file: Path = PROCESS_CGROUPS) -> None:
        self._machine = _physical_bytes()
        self._groups = _list_memory_cgroups(groups, cgroup_file)
        node = _NodeProcesses.from_environment()
        limits = [self._machine, *(group.read_limit() for group in self._groups)]
        self._node = node if node and node.limit_bytes < min(limits) else None

    def measure_headroom(self) -> MemoryHeadroom | None:
        """Return the smallest headroom of all cgroups, or None if no cgroup has a limit."""
        headrooms = [self._node.measure_headroom()] if self._node else []
        for group in self._groups:
            limit = group.read_limit()
            if limit < self._machine:
                with suppress(OSError):
                    headrooms.append(MemoryHeadroom(int(group.left(limit)), int(limit)))
        return min(headrooms, default=None)

    def processes(self) -> list[int]:
        """Return the pids in this process's cgroup, or an empty list if they are unavailable."""
        if self._node:
            return self._node.processes()
        # Reading cgroup.procs can fail, for example in a threaded cgroup.
        with suppress(OSError):
            return self._groups[0].processes() if self._groups else []
        return []


def is_memory_tight(room: CgroupMemory) -> bool:
    """Return whether free memory is so low that idle workers should be terminated."""
    headroom = room.measure_headroom()
    if headroom is None:
        return is_machine_low_on_memory()
    return headroom.left_bytes < min(
        TIGHT_MEMORY_BYTES_MAX, headroom.limit_bytes // TIGHT_MEMORY_DIVISOR
    )


def has_memory_for(size_bytes: int, room: CgroupMemory) -> bool:
    """Return whether there is enough free memory to start a process of ``size_bytes``.

    The result is always False while memory is tight.
    """
    headroom = room.measure_headroom()
    left_bytes = min(
        read_machine_memory()[0], math.inf if headroom is None else headroom.left_bytes
    )
    return size_bytes < left_bytes and not is_memory_tight(room)


class _CgroupV2:
    """Reads the memory statistics of a version 2 cgroup."""

    limit = "memory.max"
    used = "memory.current"
    caches: tuple[str, ...] = "active_file ", "inactive_file ", "slab_reclaimable "

    def __init__(self, folder: Path) -> None:
        self._folder = folder

    def number(self, name: str, default: float = math.inf) -> float:
        """Return the number in one of the cgroup's files, or ``default`` if there is none."""
        return next(iter(_read_numbers(self._folder / name)), default)

    def read_limit(self) -> float:
        return self.number(self.limit)

    def processes(self) -> list[int]:
        return [int(line) for line in (self._folder / "cgroup.procs").read_text().splitlines()]

    def left(self, limit: float) -> float:
        left = limit - self.number(self.used, 0) + self.reclaimable_bytes()
        return left + min(_free_swap(), max(0, self.free_swap_bytes(limit)))

    def reclaimable_bytes(self) -> float:
        statistics = (self._folder / "memory.stat").read_text().splitlines()
        return sum(int(line.split()[1]) for line in statistics if line.startswith(self.caches))

    def free_swap_bytes(self, limit: float) -> float:
        return self.number("memory.swap.max") - self.number("memory.swap.current", 0)


class _CgroupV1(_CgroupV2):
    """Reads the memory statistics of a version 1 cgroup, whose swap limit includes memory."""

    limit = "memory.limit_in_bytes"
    used = "memory.usage_in_bytes"
    caches = "total_active_file ", "total_inactive_file "
    limit_with_swap = "memory.memsw.limit_in_bytes"

    def __init__(self, folder: Path) -> None:
        super().__init__(folder)
        self._hidden_limit = self._find_hidden_limit(self.limit, "hierarchical_memory_limit")
        self._hidden_limit_with_swap = self._find_hidden_limit(
            self.limit_with_swap, "hierarchical_memsw_limit"
        )

    def _find_hidden_limit(self, own_file: str, statistic: str) -> float:
        """Return a lower limit of the ancestors that a container cannot see, or else infinity.

        Amazon ECS, for example, sets such a limit for all containers of a task. The memory usage of
        the other containers is unknown.
        """
        if (self._folder.parent / own_file).exists():
            return math.inf
        _, _, rest = _read_system_file(str(self._folder / "memory.stat")).partition(f"{statistic} ")
        limit = int(rest.split()[0]) if rest else math.inf
        return limit if limit < self.number(own_file) else math.inf

    def read_limit(self) -> float:
        return min(super().read_limit(), self._hidden_limit)

    def reclaimable_bytes(self) -> float:
        # Version 1 does not report which kernel memory is reclaimable. If much of it is not, the
        # kernel kills a process before the OOM guard does.
        return super().reclaimable_bytes() + self.number("memory.kmem.usage_in_bytes", 0)

    def free_swap_bytes(self, limit: float) -> float:
        both = min(self.number(self.limit_with_swap), self._hidden_limit_with_swap)
        swap_used = self.number("memory.memsw.usage_in_bytes", 0) - self.number(self.used, 0)
        return both - limit - swap_used


def _list_memory_cgroups(groups: Path, cgroup_file: Path) -> list[_CgroupV2]:
    return [
        kind(folder)
        for folder in _find_cgroups("memory", groups, cgroup_file)
        for kind in (_CgroupV1, _CgroupV2)
        if (folder / kind.limit).exists()
    ]


def _free_swap() -> int:
    lines = MEMINFO.read_text().splitlines()
    return next((int(line.split()[1]) << 10 for line in lines if line.startswith("SwapFree:")), 0)


def _read_cpu_quotas(groups: Path, cgroup_file: Path) -> Iterator[float]:
    """Yield the CPU quota of each enclosing cgroup, as a number of processors."""
    for folder in _find_cgroups("cpu", groups, cgroup_file):
        numbers = _read_numbers(folder / "cpu.max")
        numbers = numbers or [
            *_read_numbers(folder / "cpu.cfs_quota_us"),
            *_read_numbers(folder / "cpu.cfs_period_us"),
        ]
        if len(numbers) == 2 and numbers[1]:
            yield numbers[0] / numbers[1]


def _find_cgroups(controller: str, groups: Path, cgroup_file: Path) -> Iterator[Path]:
    """Yield the folders of this process's cgroups and all their ancestors."""
    try:
        lines = cgroup_file.read_text().splitlines()
    except OSError:
        # Only Linux has cgroups.
        return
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
        # A path with ".." means that the cgroup is outside this container's namespace.
        if ".." in parts:
            parts = []
        for length in range(len(parts), -1, -1):
            yield root.joinpath(*parts[:length])


def _read_numbers(file: Path) -> list[int]:
    """Return the integers in a cgroup file, or [] if it is missing or unlimited ("max" or -1)."""
    try:
        words = file.read_text().split()
    except OSError:
        return []
    return [int(word) for word in words] if all(word.isdigit() for word in words) else []
