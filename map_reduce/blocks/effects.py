"""New."""

from __future__ import annotations

from collections.abc import Callable, Generator
from typing import Any, NamedTuple, TypeVar

import msgspec

from map_reduce.messages import (
    BlockRef,
    EndedJob,
)
from map_reduce.messages.identifiers import (
    Member,
)
from map_reduce.transport.effects import Ask, Sleep

T = TypeVar("T")


class Load(msgspec.Struct, frozen=True):
    """Read a piece of a block that is here: ``length_bytes``, or the rest of the block. -> bytes

    Raises:
        BlockMissingError: the block is no longer here, or cannot be read.
    """

    ref: BlockRef
    offset: int
    length_bytes: int


class Keep(msgspec.Struct, frozen=True):
    """Store a piece here. -> bool: whether the block is complete and safe.

    Raises:
        BlockCorruptError: all bytes came and do not match the digest; none are kept.
        Refused: there is no room.
    """

    ref: BlockRef
    offset: int
    data: bytes


class TakeOwn(msgspec.Struct, frozen=True):
    """Use the copy in this node's own store, if there is an undamaged one. -> bool

    Raises:
        BlockCorruptError: the copy is damaged.
    """

    ref: BlockRef


class Adopt(msgspec.Struct, frozen=True):
    """Move the bytes that are here into this node's own store as a whole block. -> None"""

    ref: BlockRef


class Verify(msgspec.Struct, frozen=True):
    """Check a block here against its digest. -> BlockRef | None: the expected block if it was
    damaged, and is now set aside."""

    name: str


class Discard(msgspec.Struct, frozen=True):
    """Delete a block here. -> None"""

    ref: BlockRef


class End(msgspec.Struct, frozen=True):
    """Stop a job here, and delete its blocks. -> None"""

    job: EndedJob


class KeptFirst(msgspec.Struct, frozen=True):
    """Note that a member is the first one that keeps the block. -> None"""

    ref: BlockRef
    member: Member


class Allow(msgspec.Struct, frozen=True):
    """Wait until ``size_bytes`` bytes may be moved. -> None

    Raises:
        Unreachable: no more bytes may be moved.
    """

    size_bytes: int


class UseDisk(NamedTuple):
    """Returns the result of the call, which reads or writes blocks. Raises MapReduceError."""

    call: Callable[[], Any]


TransferEffect = (
    Ask | Load | Keep | TakeOwn | Adopt | Verify | Discard | End | KeptFirst | Allow | Sleep
)

BlockProcedure = Generator[TransferEffect, Any, T]
"""A Procedure (``transport/__init__.py``) with these effects."""
