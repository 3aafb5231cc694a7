"""Sends a ``numpy.memmap`` as a reference to its file, as joblib's own backends do.

The worker maps the file itself, so nothing is copied and calls see each other's writes. This
requires workers on the script's machine. All other memmaps are sent as copies (``memmaps.py``).
"""

from __future__ import annotations

import mmap
import os
import weakref
from typing import Any

import numpy

from map_reduce.pickling.memmaps import find_root, locate_in_file
from map_reduce.pickling.script_files import FileIdentity, get_file_identity

READ_ONLY_BYTES_MIN = 1 << 20
"""Minimum size at which a read-only memmap is sent by reference.

Smaller arrays are copied, because each private mapping uses a file descriptor.
"""

_shared_mappings: weakref.WeakValueDictionary[tuple[FileIdentity, int], mmap.mmap]
_shared_mappings = weakref.WeakValueDictionary()


def reduce_to_reference(array: Any) -> Any:
    """Reduce a memmap or its view to a file reference. Return NotImplemented to copy it instead."""
    root = find_root(array)
    is_writable = array.flags.writeable
    # A copy-on-write memmap (mode "c") can differ from its file.
    if not isinstance(root, numpy.memmap) or root.mode == "c":
        return NotImplemented
    if not is_writable and array.nbytes < READ_ONLY_BYTES_MIN:
        return NotImplemented
    _, file, offset, strides = locate_in_file(array, root)
    if file is None or not _is_present(file):
        return NotImplemented
    return map_array, (type(array), file, array.shape, array.dtype, offset, strides, is_writable)


def map_array(
    kind: Any,
    file: FileIdentity,
    shape: tuple[int, ...],
    dtype: Any,
    offset: int,
    strides: tuple[int, ...],
    is_shared: bool,
) -> Any:
    """Map an array from a file. Called during unpickling.

    Args:
        is_shared: whether writes go to the file. Otherwise they are private to this process.
    """
    if not _is_present(file):
        raise OSError(f"{file[0]}, the file of a numpy.memmap, was deleted or replaced")
    pages = _map_file(file, is_shared)
    array: Any = numpy.ndarray.__new__(numpy.memmap, shape, dtype, pages, offset, strides)
    array._mmap, array.filename, array.offset = pages, file[0], offset
    array.mode = "r+" if is_shared else "c"
    return array if kind is numpy.memmap else array.view(kind)


def _map_file(file: FileIdentity, is_shared: bool) -> mmap.mmap:
    with open(file[0], "r+b" if is_shared else "rb") as opened:
        if not is_shared:
            return mmap.mmap(opened.fileno(), 0, access=mmap.ACCESS_COPY)
        key = file, os.fstat(opened.fileno()).st_size
        pages = _shared_mappings.get(key)
        if pages is None or pages.closed:
            pages = _shared_mappings[key] = mmap.mmap(opened.fileno(), 0)
        return pages


def _is_present(file: FileIdentity) -> bool:
    try:
        return get_file_identity(file[0]) == file
    except OSError:
        return False
