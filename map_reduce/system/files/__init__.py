"""Opens, locks, renames and deletes files in the same way on all systems.

Every process uses this package. Start with ``posix.py``; ``windows.py`` has the same functions.

Callers must be aware of these differences on Windows:

- An open file cannot be renamed or deleted, unless it was opened with :data:`DELETABLE` or
  :func:`open_descriptor` as the ``opener``. Even then, its name can persist until it is closed, and
  no other file can replace it.
- A folder that contains an open file cannot be renamed or deleted.
- Virus scanners briefly open new files, so :func:`replace_file`, :func:`delete_file` and
  :func:`remove_tree` retry for a short time.

All functions can raise OSError unless documented otherwise. ``posix.py`` has their docstrings.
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
open_no_follow = _system.open_no_follow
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
durable_temporary_folder = _system.durable_temporary_folder
open_files_max = _system.open_files_max
read_attribute = _system.read_attribute
write_attribute = _system.write_attribute

user_id = _system.user_id
copy_owner = _system.copy_owner
read_access_list = _system.read_access_list
read_acl = _system.read_acl
set_group_and_acl = _system.set_group_and_acl
INHERITING_FOLDER_MODE = _system.INHERITING_FOLDER_MODE
is_open_to_others = _system.is_open_to_others
make_private_command = _system.make_private_command

CAN_SEE_WRITERS = _system.CAN_SEE_WRITERS
has_other_writer = _system.has_other_writer
list_written_files = _system.list_written_files
await_write = _system.await_write
is_pipe_empty = _system.is_pipe_empty


def open_for_writing(path: AnyPath) -> BinaryIO:
    """Open a file like ``open(path, "wb")``, but also succeed if it exists and is hidden.

    Windows rejects that mode for hidden files, and Samba hides all names that start with a dot.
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
    """Write ``data`` to a file, creating it or replacing its contents, even if it is hidden."""
    with open_for_writing(path) as file:
        file.write(data)


def file_identity(status: os.stat_result) -> tuple[int, int]:
    """Return a file's device and inode, folding the 128-bit inodes of ReFS into 64 bits."""
    return status.st_dev, (status.st_ino ^ status.st_ino >> 64) & (1 << 64) - 1
