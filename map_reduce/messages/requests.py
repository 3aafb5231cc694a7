"""Re-exports all message types in one namespace, and defines the transport's request envelope."""

# This module re-exports the names of the whole package, so it uses star imports.
# ruff: noqa: F403, F405

from __future__ import annotations

import msgspec

from map_reduce.messages.base import *
from map_reduce.messages.blocks import *
from map_reduce.messages.cache import *
from map_reduce.messages.cache_blocks import *
from map_reduce.messages.cache_blocks import ReadCached
from map_reduce.messages.call_streams import *
from map_reduce.messages.calls import *
from map_reduce.messages.history import *
from map_reduce.messages.identifiers import Member
from map_reduce.messages.jobs import *
from map_reduce.messages.loops import *
from map_reduce.messages.nodes import *
from map_reduce.messages.orders import *
from map_reduce.messages.records import *
from map_reduce.messages.ring import *
from map_reduce.messages.splits import *
from map_reduce.messages.stages import *
from map_reduce.messages.tally import *
from map_reduce.messages.timeline import *
from map_reduce.messages.work import *

MESSAGES: tuple[type[Message], ...] = tuple(
    kind for base in Message.__subclasses__() for kind in base.__subclasses__()
)
"""Every message type, for the codec and for tests."""

BULK: tuple[type[Message], ...] = (
    PutChunk,
    GetChunk,
    GetRanges,
    GetFiles,
    ReadCached,
    SendLoopOrders,
    UseCachedLoopData,
    GetLoopData,
    AwaitLoopResultsCached,
)
"""Request types that use the bulk plane, so that they cannot delay other requests."""

HELD = (GetJob, GetCheck, GetLoopEvents, KeepLoopAlive, BuildBlocks, KeepPartsAlive)
"""Long-poll request types, which a node can hold for up to ``hold_s`` until it has an update."""

HOLD_S_MAX = 60.0
"""Maximum time that a node holds a long-poll request, even if the request allows more."""


class Request(msgspec.Struct, frozen=True, array_like=True):
    """A message with its sender. For a client, ``cluster_id`` is "" and ``sender`` is None."""

    cluster_id: str
    sender: Member | None
    body: Message
