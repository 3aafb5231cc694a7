"""Decides whether to upload input files if only some nodes share the script's file system.

It also notifies the user of large uploads.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Sequence

from map_reduce.client.checks.package_check import require_modules
from map_reduce.client.checks.required_modules import list_input_modules
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.reporting.formatting import format_size
from map_reduce.client.reporting.progress_bar import print_notice
from map_reduce.errors import ConfigError
from map_reduce.messages import Split
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session

NOTICE_BYTES_MIN = 8 << 20

USUAL_REASON = (
    "for this run, every node has to see it, and a network disk counts only if the cluster has "
    "MR_SHARED_CACHE_FOLDER"
)


def find_upload_reason(
    session: Session, splits: Iterable[Split], able: Sequence[Member], readers: Collection[Member]
) -> str:
    """Return why these splits must be uploaded, or "" if the ``readers`` can read them directly.

    Args:
        able: the nodes that have responded and can run the job.
    """
    if not able:
        return "no node that can run the job has answered"
    others = [member for member in able if member not in readers]
    # Require a majority of readers. With fewer, most slots would be idle, and the job would not
    # survive the failure of a minority of the nodes.
    if 2 * len(others) >= len(able):
        return (
            f"it is missing or different on {len(others)} of {len(able)} nodes, such as "
            f"{others[0]}. Keep it on a disk that the nodes have mounted under the same path"
        )
    try:
        lacks_package = bool(require_modules(session, list_input_modules(splits)))
    except ConfigError:
        # Uploaded files are decompressed by the script, so the nodes need fewer packages for them.
        lacks_package = True
    return "nodes lack a package to read it; see `map-reduce doctor`" if lacks_package else ""


def report_upload(session: Session, files: FileInput, reason: str) -> None:
    """Print a notice about the upload of large input files, once per session."""
    if files.size_bytes < NOTICE_BYTES_MIN or session.is_quiet:
        return
    name = files.name_of(files.paths[0]) + (" and other files" if len(files.paths) > 1 else "")
    line = f"this script sends {format_size(files.size_bytes)} of input ({name})"
    if line not in session.notices:
        session.notices.add(line)
        print_notice(f"{line}: {reason or USUAL_REASON}")
