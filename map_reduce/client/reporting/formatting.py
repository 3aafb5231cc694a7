"""Formats values for user-facing messages and tables."""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Collection, Iterable
from datetime import datetime

from map_reduce.messages.identifiers import Member
from map_reduce.messages.timeouts import CUT_OFF_S_MAX

SHORT_ID_LENGTH = 8


def short_id(job_id: str) -> str:
    """Return a prefix of a job id that is long enough to distinguish jobs."""
    return job_id[:SHORT_ID_LENGTH]


def format_cluster(cluster_id: str) -> str:
    """Return a cluster's display name: its user-defined name, or a prefix of its random id."""
    is_random = re.fullmatch("[0-9a-f]{16,}", cluster_id)
    return f"cluster {short_id(cluster_id) if is_random else printable(cluster_id)}"


def printable(text: str) -> str:
    """Replace unprintable characters with "?".

    Other users choose strings such as job names, which must not be able to move the terminal's
    cursor.
    """
    return "".join(character if character.isprintable() else "?" for character in text)


def address_column_width(members: Iterable[Member]) -> int:
    """Return a column width that fits all addresses, including long ones such as pod names."""
    return max([20, *(len(str(member)) for member in members)]) + 2


def format_gpu_wait(job_id: str, flags: str) -> str:
    """Return the warning for a run that has lost its last GPU node."""
    return (
        f"job {short_id(job_id)} has lost its last node with enough GPUs, and is waiting up to "
        f"{CUT_OFF_S_MAX / 60:g} minutes for one. Start the node again, or cancel the job: "
        f"map-reduce cancel {short_id(job_id)}{flags}"
    )


def format_missing_nodes(waiting_for: Iterable[object], answering: Collection[str]) -> str:
    """Format the list of nodes that a job is waiting for.

    Each node is identified by its last known address, which it might have left since. If another
    node has used that address, whether one in ``answering`` or another missing node, the result
    says that the node "was at" the address.
    """
    names = []
    for address, count in Counter(map(str, waiting_for)).items():
        if count > 1:
            names.append(f"{count} nodes that were at {address}")
        else:
            names.append(f"the node that was at {address}" if address in answering else address)
    return " and ".join(names)


def format_phase(phase: str) -> str:
    """Return the user-facing name of a job phase."""
    return "waiting" if phase == "watched" else phase


def format_size(size_bytes: float) -> str:
    """Format a size with three significant digits and a decimal unit, such as "1.23 MB"."""
    for unit in ("B", "kB", "MB", "GB"):
        if size_bytes < 999.5:
            return f"{size_bytes:.3g} {unit}"
        size_bytes /= 1000
    return f"{size_bytes:,.3g} TB"


def format_duration(time_s: float) -> str:
    """Format a duration, such as "250 ms", "12.3 s" or "140 s"."""
    if time_s < 0.9995:
        return f"{time_s * 1000:.3g} ms"
    return f"{time_s:.3g} s" if time_s < 99.95 else f"{time_s:,.0f} s"


def format_timestamp(at_s: float) -> str:
    """Format a Unix timestamp in local time."""
    return datetime.fromtimestamp(at_s).strftime("%Y-%m-%d %H:%M")
