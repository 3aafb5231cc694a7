"""Decides whether the script sends files that not all nodes have on its own device, and says so."""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from map_reduce.client.checks.package_check import require_modules
from map_reduce.client.checks.required_modules import list_for_input
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.reporting.formatting import format_size
from map_reduce.client.reporting.progress_bar import print_notice
from map_reduce.errors import ConfigError
from map_reduce.messages import Split
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session

TOLD_BYTES_MIN = 8 << 20

USUAL_REASON = (
    "for this run, every node has to see it, and a network disk counts only if the cluster has "
    "MR_SHARED_CACHE_FOLDER"
)


def find_reason_to_send(
    session: Session, splits: Iterable[Split], able: Sequence[Member], readers: Collection[Member]
) -> str:
    """Return why the ``readers`` are not enough for these splits; "" if they are.

    Args:
        able: the nodes that have answered, and can run the job.
    """
    if not able:
        return "no node that can run the job has answered"
    others = [member for member in able if member not in readers]
    # With fewer readers, most slots would idle, and the job would not outlive a minority of nodes.
    if 2 * len(others) >= len(able):
        return (
            f"it is missing or different on {len(others)} of {len(able)} nodes, such as "
            f"{others[0]}. Keep it on a disk that the nodes have mounted under the same path"
        )
    try:
        lacks_package = bool(require_modules(session, list_for_input(splits)))
    except ConfigError:  # files that are sent are unpacked, so they need fewer packages
        lacks_package = True
    return "nodes lack a package to read it; see `map-reduce doctor`" if lacks_package else ""


def tell_of_sending(session: Session, files: FileInput, reason: str) -> None:
    """Print a notice if the files are large, once in a session."""
    if files.size_bytes < TOLD_BYTES_MIN or session.is_quiet:
        return
    name = files.name_of(files.paths[0]) + (" and other files" if len(files.paths) > 1 else "")
    line = f"this script sends {format_size(files.size_bytes)} of input ({name})"
    if line not in session.notices:
        session.notices.add(line)
        print_notice(f"{line}: {reason or USUAL_REASON}")
