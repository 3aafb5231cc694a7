"""Finds the nodes that cannot store results in the cache."""

from __future__ import annotations

import logging
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from pathlib import Path

from map_reduce.errors import ClusterError
from map_reduce.session.cluster import Session

log = logging.getLogger(__name__)


def describe_cache_failures(session: Session, since_s: float) -> str:
    """Describe the nodes that cannot write to a ring's cache, or return "" if there are none.

    Args:
        since_s: the monotonic time before which failed writes are ignored.
    """
    states = {}
    # Deleting the probe fails if the folder has become unusable in the meantime.
    with suppress(OSError), ExitStack() as stack:
        probe = ""
        if folder := session.cluster.shared_cache_folder:
            # A client does not need write access. Without a probe, nodes run their other checks.
            with suppress(OSError):
                file = stack.enter_context(tempfile.NamedTemporaryFile(prefix="probe_", dir=folder))
                probe = Path(file.name).name
        try:
            states = session.cache_requests.states(probe)
        except ClusterError as error:
            log.info("cannot query the nodes' cache status: %s", error)
    age_s_max = time.monotonic() - since_s
    failures = sorted(
        f"{member}: {state.failure}"
        for member, state in states.items()
        if state.failure and state.failure_age_s <= age_s_max
    )
    if len(failures) > 1:
        return f"{len(failures)} nodes, such as {failures[0]}"
    return "".join(failures)


def check_shared_cache(session: Session) -> Iterator[str]:
    """Yield warnings if this machine or a node cannot use the cluster's shared cache folder."""
    if not (folder := session.cluster.shared_cache_folder):
        return
    if not os.path.isdir(folder):
        yield f"scripts on this machine cannot use the cache, because {folder} is missing here"
    if failure := describe_cache_failures(session, time.monotonic()):
        yield (
            f"the cache cannot store all results ({failure}). Every node needs write access to "
            "MR_SHARED_CACHE_FOLDER; under systemd, check ReadWritePaths="
        )
