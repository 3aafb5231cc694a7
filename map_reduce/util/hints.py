"""Hints for error messages that explain how to change a cluster's nodes.

The right instructions depend on how the cluster was created, which is called its *origin*. For
example, the environments that ``up`` creates have no pip, and "on every node" makes no sense for an
embedded node. All such hints are therefore built in this module. Most functions return a clause
that can follow "To fix this, ".

A node and its workers read the origin from their environment (:func:`current_cluster_origin`). A
client gets it from the nodes (``NodePackages``), or from the cluster file if the nodes are
unreachable (``discovery.find_origin``).
"""

from __future__ import annotations

import math
import os
from typing import Literal, get_args

from map_reduce.system.machine import NODE_MEMORY_VARIABLE
from map_reduce.util.environment import looks_secret

ClusterOrigin = Literal["embedded", "local", "up", "manual", "engine", "slurm"]
"""How a cluster was created.

The values mean: inside the script, by ``map-reduce cluster``, by ``map-reduce up``, by
``map-reduce node`` (including in containers), on Dask, Ray or Spark workers, and by Slurm.
"""

ORIGIN_VARIABLE = "MAP_REDUCE_ORIGIN"

UP_VARIABLE = "MAP_REDUCE_NODE_FOLDER"
"""The environment variable that ``map-reduce up`` sets for the nodes that it starts."""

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
"""The hint for upgrading a client whose nodes run a newer version."""

_UPGRADE_WITH_DOWNTIME: dict[ClusterOrigin, str] = {
    **_UPGRADE,
    "up": "run `map-reduce down`, and then `map-reduce up`",
    "manual": "let the jobs finish that the nodes' own `map-reduce jobs` lists. Then stop all "
    "nodes, install this version on them or in their image, and start them",
}

_FULL_DISK_MARK = " more must be free"


def current_cluster_origin() -> ClusterOrigin:
    """Return how this process's cluster was created. In a script, the result is "embedded"."""
    default: ClusterOrigin = "up" if UP_VARIABLE in os.environ else "embedded"
    return parse_origin(os.environ.get(ORIGIN_VARIABLE, ""), default)


def parse_origin(text: str, default: ClusterOrigin) -> ClusterOrigin:
    """Return the cluster origin named by ``text``, or ``default`` if the name is not recognised."""
    return next((origin for origin in get_args(ClusterOrigin) if origin == text), default)


def install(*packages: str, origin: ClusterOrigin | None = None) -> str:
    """Return a hint for installing packages. ``origin`` defaults to this process's cluster."""
    return _INSTALL[origin or current_cluster_origin()].format(" ".join(packages))


def package_versions_hint(origin: ClusterOrigin) -> str:
    """Return a hint for installing the script's package versions on the nodes."""
    return _MATCH_PACKAGES[origin]


def set_variable_hint(*names: str) -> str:
    """Return a hint for setting environment variables for this process."""
    origin = current_cluster_origin()
    flags = " ".join(f"--env {name}" for name in names)
    hint = _SET_VARIABLE[origin].format(" and ".join(names), flags=flags)
    if origin not in ("up", "embedded", "slurm") and any(map(looks_secret, names)):
        which = "its name" if len(names) == 1 else "their names"
        hint += f", and add {which} to MR_WORKER_VARIABLES there, to pass secrets to workers"
    return hint


def more_memory_hint() -> str:
    """Return a hint for giving this process's node more memory, or "" if there is none."""
    if current_cluster_origin() == "slurm":
        return "ask Slurm for more memory with --mem or --mem-per-cpu"
    if NODE_MEMORY_VARIABLE in os.environ:
        return "start the node with a higher --memory"
    return ""


def describe_target_machines() -> str:
    """Return a phrase such as "on every node", for hints about a missing file or locale."""
    return _MACHINES[current_cluster_origin()]


def upgrade_nodes_hint(origin: ClusterOrigin, *, at_once: bool = False) -> str:
    """Return a hint for upgrading the nodes to this process's version.

    Args:
        at_once: whether the two versions are incompatible, so that all nodes must stop first.
    """
    return (_UPGRADE_WITH_DOWNTIME if at_once else _UPGRADE)[origin]


def describe_full_disk(
    folder: os.PathLike[str], free_bytes: int, keep_bytes: int, more_bytes: int
) -> str:
    """Return the error message for a disk that is full or cannot fit ``more_bytes``."""
    disk = f"the disk of {folder}"
    problem = f"{format_mib(more_bytes)} do not fit on {disk}" if more_bytes else f"{disk} is full"
    return (
        f"{problem}: {format_mib(free_bytes)} are free, and the node accepts no new data below "
        f"{format_mib(keep_bytes)}, so {format_mib(keep_bytes + more_bytes - free_bytes)}"
        f"{_FULL_DISK_MARK}; release jobs, or delete files"
    )


def mentions_full_disk(text: str) -> bool:
    """Return whether an error message reports a full disk.

    The text has to be searched, because nodes forward such rejections only as strings.
    """
    return _FULL_DISK_MARK in text


def format_mib(size_bytes: float) -> str:
    """Format a size in MiB, rounded up so that a message never asks for "0 MiB"."""
    return f"{math.ceil(size_bytes / (1 << 20)):,} MiB"
