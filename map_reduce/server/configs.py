"""Defines the settings of clusters and nodes.

``ClusterConfig`` must be identical on all nodes of a ring, which is checked when a node joins.
``NodeConfig`` can differ between nodes. Both are immutable, and are passed explicitly. The
environment is read once, by :func:`ClusterConfig.from_environment` and
:func:`NodeConfig.from_environment`. Command-line flags override it with ``dataclasses.replace``.
"""

from __future__ import annotations

import math
import os
from collections.abc import Mapping
from dataclasses import dataclass, field, fields
from pathlib import Path
from typing import Any, TypeVar

from map_reduce.errors import ConfigError
from map_reduce.messages.identifiers import Address
from map_reduce.messages.timeouts import DEAD_AFTER_S, LEASE_S, RECORD_MOVE_AFTER_S, SILENT_AFTER_S
from map_reduce.system import machine

REQUEST_TIMEOUT = 0.5
"""Default timeout for a control request, in seconds (``MR_REQUEST_TIMEOUT``)."""

MAX_TASK_TIMEOUT = 300
"""Default timeout for processing one record or key, in seconds (``MR_MAX_TASK_TIMEOUT``)."""

ITEMS_PER_CHUNK = 16
"""Default minimum number of items per task (``MR_ITEMS_PER_CHUNK``)."""

DHT_REPLICATION_SIZE = 5
"""Default number of replicas of functions, inputs and results (``MR_DHT_REPLICATION_SIZE``)."""

WORKER_MEMORY_MB_MIN = 128
"""Minimum memory that a worker process needs in order to start, in MiB."""

ENVIRONMENT_PREFIX = "MR_"

Config = TypeVar("Config", bound="_Settings")


def _setting(
    default: Any,
    variable: str,
    low: float = -math.inf,
    high: float = math.inf,
    description: str = "",
) -> Any:
    """Return a dataclass field with its environment variable, inclusive bounds and description."""
    metadata = {
        "variable": ENVIRONMENT_PREFIX + variable,
        "low": low,
        "high": high,
        "about": description,
    }
    if callable(default):
        return field(default_factory=default, metadata=metadata)
    return field(default=default, metadata=metadata)


def processors() -> int:
    """Return the number of processors that this process can use."""
    return machine.processors()


def workers() -> int:
    """Return the default number of worker processes.

    This is one per processor, or fewer if memory is short, as in a container with many processors
    and little memory.
    """
    return max(1, min(processors(), _max_workers_for_memory()))


def _max_workers_for_memory() -> int:
    return machine.memory_bytes() // (WORKER_MEMORY_MB_MIN << 20)


def crowding(slots: int) -> str:
    """Return a hint if there is too little memory for ``slots`` worker processes, or else ""."""
    fitting = _max_workers_for_memory()
    if slots <= fitting:
        return ""
    fewer = f", or use fewer workers: MR_SLOTS={max(1, fitting)}" if slots > 1 else ""
    return "allow more memory" + fewer


@dataclass(frozen=True)
class _Settings:
    @classmethod
    def from_environment(cls: type[Config], environ: Mapping[str, str] = os.environ) -> Config:
        """Return the defaults, overridden by the environment variables that are set.

        Raises:
            ConfigError: a variable's value has the wrong type, or is out of range.
        """
        values: dict[str, Any] = {}
        for setting in fields(cls):
            variable = setting.metadata["variable"]
            if text := environ.get(variable, "").strip():
                kind = {"int": int, "float": float, "Path | None": Path}.get(str(setting.type), str)
                try:
                    values[setting.name] = kind(text)
                except ValueError:
                    noun = {"int": "a whole number", "float": "a number"}[str(setting.type)]
                    raise ConfigError(f"{variable}={text!r} is not {noun}") from None
        return cls(**values)

    def __post_init__(self) -> None:
        for setting in fields(self):
            value = getattr(self, setting.name)
            low, high = setting.metadata["low"], setting.metadata["high"]
            if isinstance(value, int | float) and not low <= value <= high:
                limits = (
                    f"at least {low:g}" if high == math.inf else f"between {low:g} and {high:g}"
                )
                raise ConfigError(
                    f"{setting.name} ({setting.metadata['variable']}) must be {limits}, "
                    f"got {value:g}"
                )


@dataclass(frozen=True)
class ClusterConfig(_Settings):
    """Settings that must be identical on every node of a ring.

    Raises:
        ConfigError: a value is out of range. The message names the setting and its environment
            variable.
    """

    request_timeout_s: float = _setting(
        REQUEST_TIMEOUT, "REQUEST_TIMEOUT", 0.01, 60, "time limit for a control request, in seconds"
    )
    task_timeout_s_max: float = _setting(
        MAX_TASK_TIMEOUT,
        "MAX_TASK_TIMEOUT",
        0.1,
        7 * 86400,
        "time limit for one record or key, in seconds, if the job sets none",
    )
    items_per_chunk: int = _setting(
        ITEMS_PER_CHUNK, "ITEMS_PER_CHUNK", 1, 1 << 30, "smallest number of items in one task"
    )
    replicas: int = _setting(
        DHT_REPLICATION_SIZE, "DHT_REPLICATION_SIZE", 1, 16, "copies of each block in the ring"
    )
    successors: int = _setting(16, "SUCCESSORS", 1, 64, "number of successors that each node knows")
    stabilize_interval_s: float = _setting(
        0.5, "STABILIZE_INTERVAL", 0.01, 60, "seconds between two rounds of ring maintenance"
    )
    dead_after_s: float = _setting(
        DEAD_AFTER_S,
        "DEAD_AFTER",
        0.1,
        600,
        "seconds of refused connections after which a node counts as dead",
    )
    silent_after_s: float = _setting(
        SILENT_AFTER_S,
        "SILENT_AFTER",
        0.1,
        600,
        "seconds of silence after which a node counts as dead",
    )
    attempts_max: int = _setting(
        3, "ATTEMPTS_MAX", 1, 100, "failed attempts at one task before its job fails"
    )
    backups: int = _setting(
        1, "BACKUPS", 0, 1, "1: start slow tasks a second time, on another node; 0: never"
    )
    lease_s: float = _setting(
        LEASE_S, "LEASE", 0.05, 600, "seconds of silence after which a job gets another master"
    )
    hash_seed: int = _setting(
        0, "HASH_SEED", 0, 4294967295, "PYTHONHASHSEED of the worker processes"
    )
    shared_cache_folder: str = _setting(
        "",
        "SHARED_CACHE_FOLDER",
        description="folder for the cache, which all nodes and clients see; unset: the cache is "
        "in the ring",
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        if self.successors < self.replicas - 1:
            raise ConfigError(
                f"successors (MR_SUCCESSORS) must be at least {self.replicas - 1} for "
                f"{self.replicas} replicas, got {self.successors}"
            )
        if self.shared_cache_folder and not os.path.isabs(self.shared_cache_folder):
            raise ConfigError(
                f"shared_cache_folder (MR_SHARED_CACHE_FOLDER) must be an absolute path, so that "
                f"all nodes and clients use the same folder, got {self.shared_cache_folder!r}"
            )

    def settings(self) -> dict[str, int | float | str]:
        """Return the settings as plain values, for comparison between nodes."""
        return {setting.name: getattr(self, setting.name) for setting in fields(self)}

    def differs_from(self, theirs: Mapping[str, object], where: str) -> str:
        """Describe the first setting that differs from ``theirs``. Return "" if all match."""
        for setting in fields(self):
            here = getattr(self, setting.name)
            there = theirs.get(setting.name)
            if here != there:
                return (
                    f"{setting.name} is {here!r} here and {there!r} {where}; set "
                    f"{setting.metadata['variable']} to the same value on all nodes"
                )
        return ""


@dataclass(frozen=True)
class NodeConfig(_Settings):
    """Settings that can differ between nodes.

    Raises:
        ConfigError: a value is out of range. The message names the setting and its environment
            variable.
    """

    host: str = _setting(
        "127.0.0.1",
        "HOST",
        description="address or host name to listen on; auto: the machine's own name",
    )
    port: int = _setting(0, "PORT", 0, 65535, "port to listen on; 0 takes a free one")
    cluster_id: str = _setting(
        "", "CLUSTER_ID", description="name of the cluster; unset: a random one"
    )
    certs_folder: Path | None = _setting(
        None,
        "CERTS_FOLDER",
        description="folder with certificates; unset: the node listens on loopback only",
    )
    slots: int = _setting(
        workers,
        "SLOTS",
        1,
        1024,
        "worker processes; unset: one for each processor, if each has 128 MiB of memory",
    )
    data_folder: Path | None = _setting(
        None,
        "DATA_FOLDER",
        description="folder for blocks and records; unset: a temporary folder",
    )
    memory_blocks_mb_max: int = _setting(
        256, "MEMORY_BLOCKS_MB_MAX", 0, 1 << 20, "MiB of small blocks that are kept in memory"
    )
    tasks_per_worker_max: int = _setting(
        1000,
        "TASKS_PER_WORKER_MAX",
        1,
        1 << 30,
        "number of tasks after which a worker process is replaced",
    )
    worker_open_files_max: int = _setting(
        4096,
        "WORKER_OPEN_FILES_MAX",
        64,
        1 << 20,
        "number of files that a worker process can have open",
    )
    worker_file_mb_max: int = _setting(
        65536,
        "WORKER_FILE_MB_MAX",
        1,
        1 << 30,
        "size in MiB of the largest file that a worker process can write",
    )
    worker_variables: str = _setting(
        "",
        "WORKER_VARIABLES",
        description="environment variables that workers receive although their names look secret",
    )
    worker_memory_mb_max: int = _setting(
        0, "WORKER_MEMORY_MB_MAX", 0, 1 << 20, "MiB that a worker process can use; 0: no limit"
    )
    worker_user: str = _setting(
        "",
        "WORKER_USER",
        description="user that workers run as, if the node is root; unset: the node's",
    )
    result_ttl_s: float = _setting(
        3600.0,
        "RESULT_TTL",
        1,
        365 * 86400,
        "seconds that results are kept after a job ends; unset: a week, or an hour once they are "
        "fetched or saved",
    )
    repair_interval_s: float = _setting(
        60.0, "REPAIR_INTERVAL", 0.1, 86400, "seconds between two checks for missing copies"
    )
    repair_mb_per_s_max: float = _setting(
        32.0,
        "REPAIR_MB_PER_S_MAX",
        0.1,
        1 << 20,
        "MiB per second that a node sends to restore copies",
    )
    handover_s_max: float = _setting(
        10.0,
        "HANDOVER_S_MAX",
        0,
        3600,
        "time limit for a leaving node to hand over its blocks, and again for its records, in "
        "seconds",
    )
    record_move_after_s: float = _setting(
        RECORD_MOVE_AFTER_S,
        "RECORD_MOVE_AFTER",
        0.1,
        86400,
        "seconds after which a lost node's records are moved",
    )
    compression: int = _setting(
        1, "COMPRESSION", 0, 2, "compress data; 0: never, 1: except on loopback, 2: always"
    )
    deleted_jobs_max: int = _setting(
        100_000,
        "DELETED_JOBS_MAX",
        100,
        10_000_000,
        "number of deleted jobs whose ids a node remembers",
    )
    disk_keep_mb: int = _setting(
        256,
        "DISK_KEEP_MB",
        0,
        1 << 30,
        "MiB of free disk space below which a node accepts no new data",
    )
    history_jobs_max: int = _setting(
        10_000,
        "HISTORY_JOBS_MAX",
        0,
        1_000_000,
        "number of past jobs that a node remembers; 0: none",
    )
    history_days_max: float = _setting(
        90.0, "HISTORY_DAYS_MAX", 0.001, 36500, "days that a node remembers past jobs"
    )
    metrics_address: str = _setting(
        "",
        "METRICS_ADDRESS",
        description="address that serves /metrics and /health: HOST:PORT, or a port on loopback; "
        "unset: none",
    )
    cache_mb_max: int = _setting(
        10_240,
        "CACHE_MB_MAX",
        1,
        1 << 30,
        "MiB that the cache can use in the cache folder, or on a node of a ring",
    )
    gpus: str = _setting(
        "",
        "GPUS",
        description="GPUs for workers, such as 0,1, or none; unset: those of CUDA_VISIBLE_DEVICES, "
        "or else all",
    )
    extra_slots: int = _setting(
        1,
        "EXTRA_SLOTS",
        0,
        1,
        "1: a job starts alongside the long tasks of other jobs; 0: it waits for free slots",
    )
    bulk_port: int = _setting(
        0, "BULK_PORT", 0, 65535, "second port to listen on, for bulk data; 0 takes a free one"
    )

    def __post_init__(self) -> None:
        super().__post_init__()
        parse_metrics_address(self.metrics_address)
        if self.bulk_port and self.bulk_port == self.port:
            raise ConfigError(
                f"bulk_port (MR_BULK_PORT) and port (MR_PORT) are both {self.port}; a node needs "
                "two different ports"
            )
        listed = self.gpus.replace(",", " ").split()
        if listed and listed != ["none"] and len(machine.find_gpus(self.gpus)) != len(listed):
            raise ConfigError(
                f"gpus (MR_GPUS) must list each GPU once, by its number or UUID (as in 0,1), or "
                f"be none, got {self.gpus!r}"
            )
        if 0 < self.worker_memory_mb_max < WORKER_MEMORY_MB_MIN:
            raise ConfigError(
                f"worker_memory_mb_max (MR_WORKER_MEMORY_MB_MAX) must be at least "
                f"{WORKER_MEMORY_MB_MIN} MiB, or 0 for no limit, got {self.worker_memory_mb_max}"
            )


def parse_metrics_address(text: str) -> Address | None:
    """Parse the address on which a node serves its metrics. An empty string returns None.

    Raises:
        ConfigError: the string is neither an address nor a port.
    """
    if not text:
        return None
    try:
        return Address.parse(f"127.0.0.1:{text}" if text.isdecimal() else text)
    except ConfigError:
        raise ConfigError(
            "metrics_address (MR_METRICS_ADDRESS) must be HOST:PORT (as in 0.0.0.0:9100) or a "
            f"port on loopback (as in 9100), got {text!r}"
        ) from None
