"""Serves this node's map outputs to the nodes that reduce them."""

from __future__ import annotations

import os
from collections.abc import Callable
from functools import partial
from typing import Any

from map_reduce.dht.blocks.store import BlockStore
from map_reduce.errors import BlockMissingError
from map_reduce.messages import (
    FileLocation,
    FileLocations,
    GetFiles,
    GetRanges,
    Message,
    NoBlock,
    Ranges,
)
from map_reduce.messages.identifiers import Address

NO_FILE = FileLocation("", 0, 0, 0)


def read_ranges(store: BlockStore, message: GetRanges) -> Message:
    """Handle a request for byte ranges of this node's map outputs."""
    chunks = []
    for name, offset, length_bytes in message.rows:
        try:
            data, _ = store.read(message.prefix + name, offset, length_bytes)
        except BlockMissingError:
            return NoBlock(message.prefix + name)
        if len(data) < length_bytes:
            return NoBlock(message.prefix + name)
        chunks.append(data)
    return Ranges(b"".join(chunks))


def shuffle_handlers(
    store: BlockStore, me: Address
) -> dict[type[Message], Callable[[Any], Message]]:
    """Return the handlers for shuffle requests to the node at ``me``."""
    return {GetRanges: partial(read_ranges, store), GetFiles: partial(locate_files, store, me)}


def locate_files(store: BlockStore, me: Address, message: GetFiles) -> FileLocations:
    """Handle a request for the file paths of map outputs.

    The response is empty unless this node listens on a loopback address.
    """
    if not me.is_loopback:
        return FileLocations(())
    return FileLocations(
        tuple(_locate_file(store, message.prefix + name) for name in message.names)
    )


def _locate_file(store: BlockStore, name: str) -> FileLocation:
    # Check for an output in memory first, because path_of() would write it to disk.
    if store.bytes_in_memory(name) is not None:
        return NO_FILE
    path = store.path_of(name)
    try:
        file_stat = None if path is None else os.stat(path)
    except OSError:
        # The file has just been deleted.
        file_stat = None
    if file_stat is None:
        return NO_FILE
    return FileLocation(str(path), file_stat.st_dev, file_stat.st_ino, file_stat.st_size)
