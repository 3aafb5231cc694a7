"""Defines the effects for block procedures, in addition to those in ``dht/transport/effects.py``.

A driver executes one effect at a time without holding a lock, and either returns its result or
raises the documented error. "Local" refers to the storage that the driver manages: a node's store,
or a client's memory or file.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, NamedTuple, TypeVar

import msgspec

from map_reduce.dht.transport.effects import Ask, Sleep
from map_reduce.messages import BlockRef, EndedJob
from map_reduce.messages.identifiers import (
    Member,
)

T = TypeVar("T")


class LoadPiece(msgspec.Struct, frozen=True):
    """Read up to ``length_bytes`` bytes of a local block, starting at ``offset``.

    The result is shorter only at the end of the block.

    Raises:
        BlockMissingError: the block no longer exists locally, or cannot be read.
    """

    ref: BlockRef
    offset: int
    length_bytes: int


class StorePiece(msgspec.Struct, frozen=True):
    """Store a chunk locally. The result is whether the block is now complete and durable.

    Raises:
        BlockCorruptError: the complete block does not match its digest, and was discarded.
        Refused: there is not enough space.
    """

    ref: BlockRef
    offset: int
    data: bytes


class UseLocalCopy(msgspec.Struct, frozen=True):
    """Read a block from this node's own store. The result is whether the store had a copy.

    Raises:
        BlockCorruptError: the copy is corrupt.
    """

    ref: BlockRef


class AdoptBlock(msgspec.Struct, frozen=True):
    """Move the locally buffered data into this node's own store as a complete block."""

    ref: BlockRef


class VerifyBlock(msgspec.Struct, frozen=True):
    """Verify a local block against its digest, and remove it from the store if it is corrupt.

    The result is the BlockRef of a corrupt block, and None otherwise.
    """

    name: str


class DiscardBlock(msgspec.Struct, frozen=True):
    """Delete the local copy of a block."""

    ref: BlockRef


class DeleteJobBlocks(msgspec.Struct, frozen=True):
    """Stop a job on this node, and delete the job's local blocks."""

    job: EndedJob


class NotifyFirstCopy(msgspec.Struct, frozen=True):
    """Notify the caller that ``member`` has stored the first copy of the block."""

    ref: BlockRef
    member: Member


class Throttle(msgspec.Struct, frozen=True):
    """Wait until the rate limit allows ``size_bytes`` more bytes to be transferred.

    Raises:
        Unreachable: no further transfers are allowed.
    """

    size_bytes: int


class UseDisk(NamedTuple):
    """Call a function that reads or writes blocks, and resume with its result.

    Raises MapReduceError if the call fails.
    """

    call: Callable[[], Any]


TransferEffect = (
    Ask
    | LoadPiece
    | StorePiece
    | UseLocalCopy
    | AdoptBlock
    | VerifyBlock
    | DiscardBlock
    | DeleteJobBlocks
    | NotifyFirstCopy
    | Throttle
    | Sleep
)

BlockProcedure = Generator[TransferEffect, Any, T]
"""A procedure (see ``dht/transport/effects.py``) that can yield any block transfer effect."""
