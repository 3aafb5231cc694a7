"""Reads the map outputs of other nodes on this machine directly from their files.

Nodes on loopback addresses share a machine. Without certificates they also belong to the same user,
who can read all their files; with certificates that is not guaranteed. A node therefore asks a
loopback peer for the path, device, inode and size of each file. It creates a hard link to the file
in the attempt's own folder, and verifies that the link is the expected file, is a regular file, and
is owned by this user. If any of that fails (because of another user, a container's file system,
another disk or a deleted file), the node fetches the data as it would from any other node.

The hard link preserves the data until the attempt has finished, even if the other node deletes the
file or dies.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from pathlib import Path

from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ClusterError
from map_reduce.messages import RANGES_MAX, FileLocation, FileLocations, GetFiles, ReduceWork
from map_reduce.messages.local_files import LocalSource
from map_reduce.system.files import discard_file, user_id

FILE_BYTES_MIN = 64 << 10
"""Minimum size of a source that is hard-linked. Smaller ones are cheaper to fetch in bulk."""


def link_local_sources(
    peers: Peers, work: ReduceWork, numbers: Iterable[int], make_folder: Callable[[], Path]
) -> dict[int, LocalSource]:
    """Hard-link the sources that can be read directly, and return them by source number.

    Args:
        numbers: the numbers of the sources that are on other nodes.
        make_folder: creates the folder for the links.
    """
    if not peers.member.address.is_loopback:
        return {}
    by_node: dict[int, list[int]] = {}
    for number in numbers:
        node_index, _, _, length_bytes = work.rows[number]
        if length_bytes >= FILE_BYTES_MIN and work.nodes[node_index].is_loopback:
            by_node.setdefault(node_index, []).append(number)
    linked: dict[int, LocalSource] = {}
    for node_index, wanted in by_node.items():
        for start in range(0, len(wanted), RANGES_MAX):
            batch = wanted[start : start + RANGES_MAX]
            message = GetFiles(work.prefix, tuple(work.rows[number][1] for number in batch))
            try:
                files = peers.request(work.nodes[node_index], message, FileLocations).files
            except ClusterError:
                # Fall back to fetching the data, which has a longer timeout.
                break
            for number, file in zip(batch, files, strict=False):
                _, _, offset, length_bytes = work.rows[number]
                if not file.path or offset + length_bytes > file.size_bytes:
                    continue
                name = make_folder() / f"source-{number}"
                if _try_hard_link(file, name):
                    linked[number] = LocalSource(name, offset, length_bytes)
    return linked


def _try_hard_link(file: FileLocation, name: Path) -> bool:
    """Create a hard link to the file at ``name``, and return whether it is the expected file."""
    try:
        os.link(file.path, name, follow_symlinks=False)
        link_stat = os.lstat(name)
    except (OSError, ValueError):
        # A ValueError means that the path is not a valid file name.
        return False
    if (
        stat.S_ISREG(link_stat.st_mode)
        and link_stat.st_uid == user_id()
        and (link_stat.st_dev, link_stat.st_ino, link_stat.st_size)
        == (file.device, file.inode, file.size_bytes)
    ):
        return True
    discard_file(name)
    return False
