"""The places in the user's state and cache folders where this library keeps files.

A script imports this before it starts its workers, so this imports little.
"""

from __future__ import annotations

import os
from collections.abc import Mapping
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from pathlib import Path


ADDRESS_VARIABLE = "MAP_REDUCE_ADDRESS"

EMBEDDED = "embedded"
"""Used instead of an address: a node in this process, even if a cluster is known."""

INLINE = "inline"
"""Used instead of an address: the script calls the functions itself, and starts no process."""

FILE_VARIABLE = "MAP_REDUCE_CLUSTER_FILE"
CERTS_VARIABLE = "MR_CERTS_FOLDER"
CACHE_VARIABLE = "MR_CACHE_FOLDER"


def state_folder(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the folder ``map-reduce`` in the user's state folder."""
    from pathlib import Path  # late: see the module's docstring

    return Path(_state_folder(environ))


def _state_folder(environ: Mapping[str, str]) -> str:
    state = environ.get("XDG_STATE_HOME") or os.path.expanduser("~/.local/state")
    return os.path.join(state, "map-reduce")


def history_folder(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the folder for the history of jobs that ran inside this user's scripts."""
    return state_folder(environ) / "history"


def scripts_folder(environ: Mapping[str, str] = os.environ) -> Path:
    """Return the folder in which this user's scripts describe their jobs: see
    ``server/status_file.py``."""
    return state_folder(environ) / "scripts"


def cache_folder(environ: Mapping[str, str] = os.environ) -> Path:
    """Return ``MR_CACHE_FOLDER``, else the folder ``map-reduce`` in the user's cache folder."""
    from pathlib import Path  # late: see the module's docstring

    caches = environ.get("XDG_CACHE_HOME") or "~/.cache"
    folder = environ.get(CACHE_VARIABLE) or os.path.join(caches, "map-reduce")
    return Path(os.path.abspath(os.path.expanduser(folder)))


def cluster_file_path(environ: Mapping[str, str] = os.environ) -> Path:
    """Return ``MAP_REDUCE_CLUSTER_FILE``, else ``map-reduce/cluster.json`` in the state folder."""
    from pathlib import Path  # late: see the module's docstring

    return Path(_cluster_file(environ))


def _cluster_file(environ: Mapping[str, str]) -> str:
    return environ.get(FILE_VARIABLE) or os.path.join(_state_folder(environ), "cluster.json")


def may_know_a_cluster(environ: Mapping[str, str] = os.environ) -> bool:
    """Whether a cluster could be known: an environment variable names one, or the cluster file
    exists."""
    if environ.get(ADDRESS_VARIABLE):
        return True
    try:
        os.lstat(_cluster_file(environ))
    except (FileNotFoundError, NotADirectoryError):
        return False
    except OSError:
        return True  # the code that reads the file will report the error
    return True
