"""Opens a ``ServerInterface``'s session, either to a cluster or to a new embedded node.

An embedded node's workers should start as early as possible, and every import before that point
delays them. This module therefore imports nearly everything lazily.
"""

from __future__ import annotations

import contextlib
import os
import sys
from typing import TYPE_CHECKING, Any

from map_reduce._version import PYTHON
from map_reduce.session import embedded
from map_reduce.system import reject_frozen_program, reject_on_windows
from map_reduce.util.environment import has_inherited_data_folder
from map_reduce.util.user_folders import ADDRESS_VARIABLE, EMBEDDED, INLINE, may_have_cluster_config

if TYPE_CHECKING:
    from pathlib import Path

    from map_reduce.server.configs import NodeConfig
    from map_reduce.server.discovery import ClusterLocation
    from map_reduce.session.cluster import Session


def address_equals(word: str, address: Any) -> bool:
    """Return whether ``address``, or the environment variable if it is None, equals ``word``."""
    given = os.environ.get(ADDRESS_VARIABLE) if address is None else address
    return isinstance(given, str) and given == word


def open_session(address: Any, certs: str | Path | None, slots: int | None) -> tuple[Session, str]:
    """Connect to a cluster or start an embedded node.

    Returns:
        The session, and a human-readable description of where the work will run.
    """
    if address is not None and (not isinstance(address, str) or is_of_an_engine(address)):
        reject_on_windows("running on Dask, Ray, Spark or another engine")
        # Imported lazily, because few scripts use an engine.
        from map_reduce.engines.connect import open_engine

        return open_engine(address)
    if address_equals(INLINE, address):
        return _start_inline(), "inline: functions are called sequentially in this process"
    found = _discover(address)
    ignored = ""
    if found is not None:
        from map_reduce.errors import ConfigError, NoNodeError

        try:
            session = _connect(found, address, certs)
        except NoNodeError as error:
            # Do not fall back to an embedded node if the cluster is required, or if it exists but
            # rejects our certificates (for example, because they have expired).
            if found.binding or (error.untrusted and (certs or found.certs_folder)):
                raise
            if error.other_protocol:
                ignored = f"; {found.source} points to a cluster with an incompatible version"
                _warn_of_unused_cluster(str(error))
            else:
                ignored = f"; {found.source} points to an unreachable cluster"
                if error.untrusted or error.ssh_problems:
                    ignored += f" ({error.ssh_problems or error})"
                _warn_of_unreachable_cluster(found)
        else:
            if session.python == PYTHON:
                return session, f"using the cluster at {found.addresses[0]} ({found.source})"
            session.close()
            mismatch = _describe_python_mismatch(found, session.python)
            if found.binding:
                raise ConfigError(mismatch)
            ignored = f"; {found.source} points to a cluster that runs Python {session.python}"
            _warn_of_unused_cluster(mismatch)
    session, slots = _start_embedded(slots)
    workers = f"{slots} worker{'s' if slots > 1 else ''}"
    return session, f"running locally with {workers}{ignored}"


def is_worker_importing_module() -> bool:
    """Return whether this is a worker process that is currently importing a module."""
    # Every worker has already imported this module, so there is no need to import it here.
    state = sys.modules.get("map_reduce.pickling.process_state")
    if not getattr(getattr(state, "PROCESS", None), "is_worker", False):
        return False
    from map_reduce.pickling.ownership import find_import_site

    return find_import_site() is not None


def can_open_session_lazily(address: Any) -> bool:
    """Return whether a worker can defer :func:`open_session` until the server is first used.

    It cannot if the address names a cluster that may be unreachable, because the user's module
    might catch the connection error and choose another address.
    """
    from map_reduce.pickling.process_state import PROCESS

    if address_equals(EMBEDDED, address):
        return True
    # If this job is running on a cluster, the script has evidently been able to reach it.
    if address is None:
        return not (PROCESS.is_private and os.environ.get(ADDRESS_VARIABLE))
    return address_equals(INLINE, address)


def _describe_python_mismatch(found: ClusterLocation, python: str) -> str:
    from map_reduce.server.discovery import find_origin
    from map_reduce.util.hints import upgrade_nodes_hint

    return (
        f"the cluster at {found.addresses[0]} ({found.source}) runs Python {python}, and this is "
        f"Python {PYTHON}; functions can be sent only within the same minor version. Run this "
        f"program with Python {python}. Or, to give the nodes Python {PYTHON}, "
        f"{upgrade_nodes_hint(find_origin(found.addresses), at_once=True)}"
    )


def _warn_of_unused_cluster(reason: str) -> None:
    """Warn that the cluster is not used, at the line that creates the ``ServerInterface``.

    This is a warning rather than a notice, because ``quiet`` suppresses notices.
    """
    from map_reduce.util.user_warnings import raise_warning

    raise_warning(f"jobs run in this process, not on the cluster: {reason}", RuntimeWarning)


def _warn_of_unreachable_cluster(found: ClusterLocation) -> None:
    from map_reduce.util.user_warnings import raise_warning

    address = found.addresses[0]
    raise_warning(
        "the cluster cannot be reached (`map-reduce status` says why), so jobs run on this "
        "machine, and the cluster's cache is unavailable. To require the cluster, write "
        f'ServerInterface("{address}") or set {ADDRESS_VARIABLE}={address}'
    )


def _start_embedded(slots: int | None) -> tuple[Session, int]:
    """Start an embedded node, and return its session and its number of workers."""
    reject_frozen_program()
    interpreter = embedded.prestart_interpreter()
    try:
        from map_reduce.util.gc_pause import gc_paused

        # Most of this block's time goes into imports, which run while the workers are starting.
        with gc_paused():
            from dataclasses import replace

            from map_reduce.server.configs import ClusterConfig

            config = _read_node_config()
            if slots is not None:
                config = replace(config, slots=slots)
            # Use a single worker, so that nested jobs do not multiply the number of processes.
            if _is_recursive_import():
                config = replace(config, slots=1)
            session = embedded.embed(ClusterConfig.from_environment(), config, interpreter)
    except BaseException:
        # No error, not even Ctrl-C, may leave worker processes behind.
        if interpreter is not None:
            interpreter.end()
        raise
    return session, config.slots


def _is_recursive_import() -> bool:
    """Return whether this worker is importing the module that started its job at import time."""
    if not is_worker_importing_module():
        return False
    from map_reduce.pickling.ownership import find_import_site
    from map_reduce.pickling.process_state import PROCESS

    site = find_import_site()
    return site is not None and any(name == site[0] for name, _ in PROCESS.import_sites)


def _start_inline() -> Session:
    from map_reduce.server.configs import ClusterConfig

    return embedded.embed_inline(ClusterConfig.from_environment(), _read_node_config())


def _read_node_config() -> NodeConfig:
    """Return an embedded node's settings. Inside a task, it cannot share the node's data folder."""
    from dataclasses import replace

    from map_reduce.server.configs import NodeConfig

    config = NodeConfig.from_environment()
    return replace(config, data_folder=None) if has_inherited_data_folder() else config


def is_of_an_engine(address: str) -> bool:
    """Return whether the address refers to an external engine, as in ``dask://…`` or ``ray``."""
    return "://" in address or address in ("dask", "ray", "spark")


def _discover(address: str | None) -> ClusterLocation | None:
    if address_equals(EMBEDDED, address) or (address is None and not may_have_cluster_config()):
        return None
    if address is None and _is_worker_without_address():
        # Inside a task, a nested job would wait for a cluster slot, while the task itself may be
        # holding the last one.
        return None
    # Imported lazily, because there is usually no cluster.
    from map_reduce.server.discovery import find_cluster

    return find_cluster(address)


def _is_worker_without_address() -> bool:
    """Return whether this is a worker process whose environment has no cluster address."""
    from map_reduce.pickling.process_state import PROCESS

    return PROCESS.is_worker and not os.environ.get(ADDRESS_VARIABLE)


def _connect(found: ClusterLocation, address: str | None, certs: str | Path | None) -> Session:
    """Connect to a cluster. The imports are lazy, because an embedded node needs no network."""
    from map_reduce.errors import ClusterError
    from map_reduce.util.gc_pause import gc_paused

    # Most of this block's time goes into imports.
    with gc_paused():
        from map_reduce.server.configs import NodeConfig
        from map_reduce.session.cluster import connect_to_location

        compression = NodeConfig.from_environment().compression
        session = connect_to_location(found, address, certs, compression=compression)
    with contextlib.suppress(ClusterError):
        # Discover the other nodes now, in case the entry node fails later.
        session.members()
    return session
