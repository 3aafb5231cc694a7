"""Defines the effects that block procedures yield besides those of ``dht/transport/effects.py``.

A driver executes one effect at a time, returns its answer or raises the documented error, and
holds no lock meanwhile. "Here" is the place whose bytes it moves: a node's store, or a client's
memory or file.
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
    """Read a piece of a block that is here. The result is ``length_bytes``, or the rest of the
    block.

    Raises:
        BlockMissingError: the block is no longer here, or cannot be read.
    """

    ref: BlockRef
    offset: int
    length_bytes: int


class StorePiece(msgspec.Struct, frozen=True):
    """Store a piece here. The result is whether the block is now complete and durable.

    Raises:
        BlockCorruptError: all bytes came and do not match the digest; none are kept.
        Refused: there is no room.
    """

    ref: BlockRef
    offset: int
    data: bytes


class UseLocalCopy(msgspec.Struct, frozen=True):
    """Use the copy in this node's own store. The result is whether there was one.

    Raises:
        BlockCorruptError: the copy is damaged.
    """

    ref: BlockRef


class AdoptBlock(msgspec.Struct, frozen=True):
    """Move the bytes that are here into this node's own store as a whole block."""

    ref: BlockRef


class VerifyBlock(msgspec.Struct, frozen=True):
    """Check a block here against its digest. If it was damaged, it is set aside, and the result is
    its BlockRef; otherwise the result is None."""

    name: str


class DiscardBlock(msgspec.Struct, frozen=True):
    """Delete a block here."""

    ref: BlockRef


class DeleteJobBlocks(msgspec.Struct, frozen=True):
    """Stop a job here, and delete its blocks."""

    job: EndedJob


class NotifyFirstCopy(msgspec.Struct, frozen=True):
    """Notify the caller that ``member`` has stored the first copy of the block."""

    ref: BlockRef
    member: Member


class Throttle(msgspec.Struct, frozen=True):
    """Wait until the rate limit allows ``size_bytes`` more bytes to be moved.

    Raises:
        Unreachable: no more bytes may be moved.
    """

    size_bytes: int


class UseDisk(NamedTuple):
    """Make a call that reads or writes blocks, and resume with its result. Raises
    MapReduceError."""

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
"""A Procedure (``dht/transport/effects.py``) with these effects."""
