"""Formats values for the messages and tables that people read."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from datetime import datetime

from map_reduce.messages.identifiers import Member
from map_reduce.messages.timeouts import CUT_OFF_S_MAX

SHORT_ID_LENGTH = 8


def short_id(job_id: str) -> str:
    """Return the beginning of an id, long enough for people to distinguish jobs."""
    return job_id[:SHORT_ID_LENGTH]


def format_cluster(cluster_id: str) -> str:
    """Return the name of a cluster: the one that people gave it, or the beginning of its id."""
    is_random = re.fullmatch("[0-9a-f]{16,}", cluster_id)
    return f"cluster {short_id(cluster_id) if is_random else printable(cluster_id)}"


def printable(text: str) -> str:
    """Replace characters that could move a terminal's cursor, because others choose the names of
    jobs."""
    return "".join(character if character.isprintable() else "?" for character in text)


def address_column_width(members: Iterable[Member]) -> int:
    """Return the width of the column for these addresses; names of pods, for example, are long."""
    return max([20, *(len(str(member)) for member in members)]) + 2


def format_gpu_wait(job_id: str, flags: str) -> str:
    """Return the warning for a run that has lost its last GPU node."""
    return (
        f"job {short_id(job_id)} has lost its last node with enough GPUs, and is waiting up to "
        f"{CUT_OFF_S_MAX / 60:g} minutes for one. Start the node again, or cancel the job: "
        f"map-reduce cancel {short_id(job_id)}{flags}"
    )


def format_missing_nodes(waiting_for: Iterable[object], answering: Collection[str]) -> str:
    """Return the nodes that a job waits for, as text.

    Each is named by the last address that is known. It can have moved since: if it was followed
    there by another node, which is one of ``answering``, or by another missing one, the text says
    so.
    """
    names = []
    for address, count in Counter(map(str, waiting_for)).items():
        if count > 1:
            names.append(f"{count} nodes that were at {address}")
        else:
            names.append(f"the node that was at {address}" if address in answering else address)
    return " and ".join(names)


def format_phase(phase: str) -> str:
    """Return a phase as people read it."""
    return "waiting" if phase == "watched" else phase


def format_size(size_bytes: float) -> str:
    """Return a size with three digits and a decimal unit."""
    for unit in ("B", "kB", "MB", "GB"):
        if size_bytes < 999.5:
            return f"{size_bytes:.3g} {unit}"
        size_bytes /= 1000
    return f"{size_bytes:,.3g} TB"


def format_duration(time_s: float) -> str:
    """Return milliseconds below one second, whole seconds from 100 s on."""
    if time_s < 0.9995:
        return f"{time_s * 1000:.3g} ms"
    return f"{time_s:.3g} s" if time_s < 99.95 else f"{time_s:,.0f} s"


def format_timestamp(at_s: float) -> str:
    """Return a time since 1970 on the user's clock."""
    return datetime.fromtimestamp(at_s).strftime("%Y-%m-%d %H:%M")
