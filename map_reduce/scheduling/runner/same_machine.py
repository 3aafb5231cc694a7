"""Reads the map outputs of other nodes on this machine in place.

Nodes on loopback are on one machine. Without certificates they also belong to one user, who can
read all their files; with certificates that is not certain. So a node asks another one on
loopback for its files: the path of each, and its device, inode and size. It makes a hard link to
the file in the attempt's own folder, and checks that the link is the expected file, a plain file,
and owned by this user. If any of that fails (another user, a container's own file system, another
disk, a deleted file), the node requests the bytes as from any other node.

The link keeps the file's bytes until the attempt has ended, even if the other node deletes the
file or dies.
"""

from __future__ import annotations

import os
import stat
from collections.abc import Callable, Iterable
from pathlib import Path

from map_reduce.dht.transport.peers import Peers
from map_reduce.errors import ClusterError
from map_reduce.messages import RANGES_MAX, FilePlace, FilePlaces, GetFiles, ReduceWork
from map_reduce.messages.local_files import LocalSource
from map_reduce.system.files import discard_file, user_id

FILE_BYTES_MIN = 64 << 10
"""Smaller parts of a map output are cheaper to request together with others."""


def link_local_sources(
    peers: Peers, work: ReduceWork, numbers: Iterable[int], make_folder: Callable[[], Path]
) -> dict[int, LocalSource]:
    """Link those of the given sources that can be read in place.

    Args:
        numbers: numbers of sources on other nodes.
        make_folder: creates the folder for the links.
    """
    if not peers.member.address.is_loopback:
        return {}
    by_node: dict[int, list[int]] = {}
    for number in numbers:
        place, _, _, length_bytes = work.rows[number]
        if length_bytes >= FILE_BYTES_MIN and work.nodes[place].is_loopback:
            by_node.setdefault(place, []).append(number)
    linked: dict[int, LocalSource] = {}
    for place, wanted in by_node.items():
        for begin in range(0, len(wanted), RANGES_MAX):
            batch = wanted[begin : begin + RANGES_MAX]
            message = GetFiles(work.prefix, tuple(work.rows[number][1] for number in batch))
            try:
                files = peers.request(work.nodes[place], message, FilePlaces).files
            except ClusterError:  # its bytes are requested instead, with a longer timeout
                break
            for number, file in zip(batch, files, strict=False):
                _, _, offset, length_bytes = work.rows[number]
                if not file.path or offset + length_bytes > file.size_bytes:
                    continue
                name = make_folder() / f"source-{number}"
                if _is_linked(file, name):
                    linked[number] = LocalSource(name, offset, length_bytes)
    return linked


def _is_linked(file: FilePlace, name: Path) -> bool:
    """Make ``name`` a hard link to the file. Returns whether it is the expected file."""
    try:
        os.link(file.path, name, follow_symlinks=False)
        link_stat = os.lstat(name)
    except (OSError, ValueError):  # ValueError: no file can have this name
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
