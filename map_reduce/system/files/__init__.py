"""Opens, locks, renames and deletes files in the same way on all systems.

Every process uses this package. Start with ``posix.py``; ``windows.py`` has the same functions.

Windows differs in ways that callers must know:

- A file that ``open`` has opened can be neither renamed nor deleted, unless the ``opener`` was
  :data:`DELETABLE` or :func:`open_descriptor`. Even then its name can stay until it is closed, and
  no other file can replace it.
- A folder with an open file can be neither renamed nor deleted.
- A virus scanner opens new files for a moment, so :func:`replace_file`, :func:`delete_file` and
  :func:`remove_tree` wait for that.

All functions raise OSError, unless they say otherwise. ``posix.py`` describes each of them.
"""

from __future__ import annotations

import os
import sys
from typing import BinaryIO

from map_reduce.system.paths import AnyPath

if sys.platform == "win32":
    from map_reduce.system.files import windows as _system
else:
    from map_reduce.system.files import posix as _system

DELETABLE = _system.DELETABLE
open_descriptor = _system.open_descriptor
open_unfollowed = _system.open_unfollowed
read_at = _system.read_at
write_at = _system.write_at
lock_file = _system.lock_file
lock_folder = _system.lock_folder
sync_data = _system.sync_data
sync_path = _system.sync_path

replace_file = _system.replace_file
replace_equal_file = _system.replace_equal_file
delete_file = _system.delete_file
discard_file = _system.discard_file
remove_tree = _system.remove_tree

changed_at_ns = _system.changed_at_ns
allocated_bytes = _system.allocated_bytes
disk_bytes = _system.disk_bytes
lasting_temporary_folder = _system.lasting_temporary_folder
open_files_max = _system.open_files_max
read_attribute = _system.read_attribute
write_attribute = _system.write_attribute

user_id = _system.user_id
copy_owner = _system.copy_owner
read_access_list = _system.read_access_list
INHERITING_FOLDER_MODE = _system.INHERITING_FOLDER_MODE
is_open_to_others = _system.is_open_to_others
advise_closing = _system.advise_closing

CAN_SEE_WRITERS = _system.CAN_SEE_WRITERS
has_other_writer = _system.has_other_writer
await_write = _system.await_write
is_pipe_empty = _system.is_pipe_empty


def open_for_writing(path: AnyPath) -> BinaryIO:
    """Open a file as ``open(path, "wb")`` does, even if it exists and is hidden.

    Windows refuses that mode for a hidden file, and Samba hides all names that begin with a dot.
    """
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | getattr(os, "O_BINARY", 0), 0o666)
    try:
        if os.fstat(descriptor).st_size:
            os.ftruncate(descriptor, 0)
    except OSError:
        os.close(descriptor)
        raise
    return open(descriptor, "wb")


def write_file(path: AnyPath, data: bytes) -> None:
    """Replace the contents of a file, which can be missing or hidden."""
    with open_for_writing(path) as file:
        file.write(data)


def file_identity(status: os.stat_result) -> tuple[int, int]:
    """Return the device and the inode, in 64 bits each. Inodes of ReFS on Windows have 128."""
    return status.st_dev, (status.st_ino ^ status.st_ino >> 64) & (1 << 64) - 1
