"""Says how to change the nodes of a cluster, in the way that fits how the cluster was made.

The environments that ``up`` makes have no pip, and an embedded node has no "every node". So no
other module words such advice. Most functions return a clause that can follow "To fix this, ".

A node and its workers know their cluster's *origin* from their environment: :func:`own_origin`. A
client hears it from the nodes (``NodePackages``), or reads it in the cluster file if it cannot talk
to them (``discovery.find_origin``).
"""

from __future__ import annotations

import math
import os
from typing import Literal, get_args

from map_reduce.system.machine import NODE_MEMORY_VARIABLE
from map_reduce.util.environment import looks_secret

ClusterOrigin = Literal["embedded", "local", "up", "manual", "engine", "slurm"]
"""How a cluster was made: in the script, by ``map-reduce cluster``, by ``map-reduce up``, by
``map-reduce node`` (also in containers), on the workers of Dask, Ray or Spark, or by Slurm."""

ORIGIN_VARIABLE = "MAP_REDUCE_ORIGIN"

UP_VARIABLE = "MAP_REDUCE_NODE_FOLDER"
"""``up`` gives it to the nodes that it starts."""

_RESTART_LOCAL = "run `map-reduce stop`, and then `map-reduce cluster`"

_INSTALL: dict[ClusterOrigin, str] = {
    "embedded": "run pip install {0}",
    "local": "run pip install {0} in the environment in which `map-reduce cluster` runs",
    "up": "run `map-reduce up --same-packages`, or list {0} in a file for `map-reduce up "
    "--requirements FILE`",
    "manual": "run pip install {0} on every node, or in the nodes' image",
    "engine": "run pip install {0} on every worker of the engine",
    "slurm": "run pip install {0} in the environment from which you submit the Slurm job",
}

_MATCH_PACKAGES: dict[ClusterOrigin, str] = {
    "embedded": "install the package in the script's environment",
    "local": f"{_RESTART_LOCAL} in the script's environment",
    "up": "run `map-reduce up --same-packages`, or `map-reduce up --requirements FILE`",
    "manual": "install the same versions on every node, or in the nodes' image",
    "engine": "install the same versions on every worker of the engine",
    "slurm": "submit the Slurm job from the script's environment, which all hosts must see",
}

_SET_VARIABLE: dict[ClusterOrigin, str] = {
    "embedded": "set {0}",
    "local": "set {0} for `map-reduce cluster`",
    "up": "run `map-reduce up {flags}`",
    "manual": "set {0} for every node",
    "engine": "set {0} for every worker of the engine",
    "slurm": "export {0} before you submit the Slurm job",
}

_MACHINES: dict[ClusterOrigin, str] = {
    "embedded": "on this machine",
    "local": "on the machine on which `map-reduce cluster` runs",
    "up": "on every host of `map-reduce up`",
    "manual": "on every node",
    "engine": "on every worker of the engine",
    "slurm": "on every host of the Slurm job",
}

_UPGRADE: dict[ClusterOrigin, str] = {
    "embedded": "start the script again",
    "local": f"{_RESTART_LOCAL} in this environment",
    "up": "run `map-reduce up`",
    "manual": "install this version on the nodes, or in their image, and restart one after another",
    "engine": "install this version on every worker of the engine",
    "slurm": "submit the Slurm job from this environment",
}

UPGRADE_CLIENT = "run pip install . in a clone of the nodes' version"
"""How to give this process the version of nodes that are newer."""

_UPGRADE_AT_ONCE: dict[ClusterOrigin, str] = {
    **_UPGRADE,
    "up": "run `map-reduce down`, and then `map-reduce up`",
    "manual": "stop all nodes, install this version on them or in their image, and start them",
}

_FULL_DISK_MARK = " more must be free"


def own_origin() -> ClusterOrigin:
    """Return the origin of the cluster for which this process works; "embedded" in a script."""
    default: ClusterOrigin = "up" if UP_VARIABLE in os.environ else "embedded"
    return parse_origin(os.environ.get(ORIGIN_VARIABLE, ""), default)


def parse_origin(text: str, default: ClusterOrigin) -> ClusterOrigin:
    """Return the origin of this name. Nodes of other versions can send none, or an unknown one."""
    return next((origin for origin in get_args(ClusterOrigin) if origin == text), default)


def install(*packages: str, origin: ClusterOrigin | None = None) -> str:
    """Say how to install packages for the nodes; without an origin, for this process."""
    return _INSTALL[origin or own_origin()].format(" ".join(packages))


def match_packages(origin: ClusterOrigin) -> str:
    """Say how to give the nodes the packages of the script, in the same versions."""
    return _MATCH_PACKAGES[origin]


def set_variable(*names: str) -> str:
    """Say how to give environment variables to this process."""
    origin = own_origin()
    flags = " ".join(f"--env {name}" for name in names)
    advice = _SET_VARIABLE[origin].format(" and ".join(names), flags=flags)
    if origin not in ("up", "embedded", "slurm") and any(map(looks_secret, names)):
        which = "its name" if len(names) == 1 else "their names"
        advice += f", and add {which} to MR_WORKER_VARIABLES there, which lets secrets through"
    return advice


def raise_memory() -> str:
    """Say how to give this process's node more memory."""
    if own_origin() == "slurm":
        return "ask Slurm for more memory with --mem or --mem-per-cpu"
    if NODE_MEMORY_VARIABLE in os.environ:
        return "start the node with a higher --memory"
    return ""


def on_machines() -> str:
    """Say where to change what this process needs of its machine, such as a file or a locale."""
    return _MACHINES[own_origin()]


def upgrade_nodes(origin: ClusterOrigin, *, at_once: bool = False) -> str:
    """Say how to give the nodes the version of this process.

    Args:
        at_once: nodes of the two versions cannot work together, so all have to stop first.
    """
    return (_UPGRADE_AT_ONCE if at_once else _UPGRADE)[origin]


def describe_full_disk(
    folder: os.PathLike[str], free_bytes: int, keep_bytes: int, more_bytes: int
) -> str:
    """Say why a disk takes no data, or no ``more_bytes``, and how much room is missing."""
    disk = f"the disk of {folder}"
    problem = f"{format_mib(more_bytes)} do not fit on {disk}" if more_bytes else f"{disk} is full"
    return (
        f"{problem}: {format_mib(free_bytes)} are free, and the node accepts no new data below "
        f"{format_mib(keep_bytes)}, so {format_mib(keep_bytes + more_bytes - free_bytes)}"
        f"{_FULL_DISK_MARK}; release jobs, or delete files"
    )


def mentions_full_disk(text: str) -> bool:
    """Whether an error is due to a full disk. Nodes pass a refusal on only as text."""
    return _FULL_DISK_MARK in text


def format_mib(size_bytes: float) -> str:
    """Round up, since a need of "0 MiB" would make no sense."""
    return f"{math.ceil(size_bytes / (1 << 20)):,} MiB"
