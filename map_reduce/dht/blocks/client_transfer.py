"""Transfers many blocks between a client and the nodes in a single round trip.

A client can have high latency, so unlike a node (``transfer.py``), it does not wait for each reply.
Each node receives one pipelined *series* of requests with the chunks of all its blocks, and all
nodes are served concurrently. The rule for acknowledging a block is the same: every member of its
group has been tried, and a majority has stored it. Large data is sent this way to only one node
(``upload_plan.py``).
"""

from __future__ import annotations

import logging
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial
from typing import NamedTuple

from map_reduce.dht.blocks.transfer import is_acknowledged, make_too_few_copies_error
from map_reduce.dht.transport import Ask, refusal
from map_reduce.dht.transport.peers import Peers
from map_reduce.dht.transport.threads import CONCURRENT_CALLS_MAX, map_concurrently
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import (
    BlockChunk,
    BlockRef,
    ChunkStored,
    GetChunk,
    Message,
    Ping,
    Pong,
    PutChunk,
)
from map_reduce.messages.identifiers import CHUNK_BYTES, Member, digest_of

log = logging.getLogger(__name__)

BULK_TIMEOUT_S = 10.0
"""Timeout for transferring one chunk of 1 MiB."""

SERIES_BYTES_MAX = 32 << 20
"""Maximum total size of the chunks that an upload holds in memory at a time."""


class OutgoingBlock(NamedTuple):
    """A block to upload, together with its replica group.

    ``load(offset, length)`` returns a chunk of the block. ``holders`` are the nodes that have
    already confirmed a copy.
    """

    ref: BlockRef
    load: Callable[[int, int], bytes]
    group: Sequence[Member]
    holders: Sequence[Member] = ()


class Upload:
    """A client's single attempt to store a set of blocks on their replica groups.

    Args:
        is_retry: if true, send to one node at a time, and also wait for unresponsive nodes. Nodes
            that share a slow network can miss deadlines that each of them would meet alone.
    """

    def __init__(self, peers: Peers, blocks: Sequence[OutgoingBlock], *, is_retry: bool) -> None:
        self._peers = peers
        self._blocks = blocks
        self._threads_max = 1 if is_retry else CONCURRENT_CALLS_MAX
        members = dict.fromkeys(member for block in blocks for member in block.group)
        silent = {member for member in members if peers.is_silent(member.address)}
        self._members = sorted(members, key=silent.__contains__)
        are_enough = all(
            is_acknowledged(block.group, [*set(block.group) - silent]) for block in blocks
        )
        self._optional_members = silent if are_enough and not is_retry else set()
        self._stored = {at: {one.ref for one in blocks if at in one.holders} for at in members}
        self._problems: dict[Member, str] = {}
        self._is_abandoned = False

    def begin(self, preferred: Member) -> Member | None:
        """Store a job's specification on the first node that accepts it, which starts the job.

        The nodes are tried one at a time. Return the node that stored the specification, or None if
        every node failed.
        """

        def rank(member: Member) -> tuple[bool, bool]:
            return self._peers.is_silent(member.address), member != preferred

        for member in sorted(self._members, key=rank):
            self._send([member], begins=True)
            if self._stored[member]:
                return member
        return None

    def finish(self) -> dict[BlockRef, Unreachable]:
        """Send the remaining copies, and return an error for each unacknowledged block."""
        self._send(self._members)
        errors = {}
        for ref, _, group, _ in self._blocks:
            holders = [member for member in group if ref in self._stored[member]]
            if not is_acknowledged(group, holders):
                problems = [
                    self._problems.get(member, f"{member} is still waiting for more of it")
                    for member in group
                    if member not in holders
                ]
                errors[ref] = make_too_few_copies_error(ref, holders, group, problems)
        return errors

    def _send(self, members: Sequence[Member], *, begins: bool = False) -> None:
        try:
            for series in self._load_series(begins):
                map_concurrently(partial(self._send_series, series), members, self._threads_max)
        except BaseException:
            # Stop the other threads from sending more data, for example after Ctrl-C.
            self._is_abandoned = True
            raise

    def _load_series(self, begins: bool) -> Iterator[Mapping[Member, Sequence[PutChunk]]]:
        series: dict[Member, list[PutChunk]] = defaultdict(list)
        size_bytes = 0
        for ref, load, group, _ in self._blocks:
            for offset in _chunk_offsets(ref):
                if size_bytes >= SERIES_BYTES_MAX:
                    yield series
                    series.clear()
                    size_bytes = 0
                piece = PutChunk(ref, offset, load(offset, CHUNK_BYTES), begins)
                size_bytes += len(piece.data)
                for member in group:
                    series[member].append(piece)
        yield series

    def _send_series(self, series: Mapping[Member, Sequence[PutChunk]], member: Member) -> None:
        stored = self._stored[member]
        pieces = [piece for piece in series.get(member, ()) if piece.ref not in stored]
        if not pieces or member in self._problems:
            return
        try:
            # This unresponsive node is not needed for a majority, so send it data only if it
            # responds to a ping.
            if member in self._optional_members:
                self._peers.request(member.address, Ping(), Pong)
            replies = self._peers.send_series(
                member.address, pieces, self._should_continue, BULK_TIMEOUT_S
            )
            for piece, reply in zip(pieces, replies, strict=False):
                if not isinstance(reply, ChunkStored):
                    raise refusal(Ask(member, piece), reply)
                if reply.complete:
                    stored.add(piece.ref)
        except ClusterError as error:
            self._problems[member] = str(error)

    def _should_continue(self, reply: Message) -> bool:
        return isinstance(reply, ChunkStored) and not self._is_abandoned


def download(peers: Peers, sources: Mapping[BlockRef, Member]) -> dict[BlockRef, bytes]:
    """Request each block from its given node, and return the blocks that were received intact."""
    requests: dict[Member, list[GetChunk]] = defaultdict(list)
    for ref, member in sources.items():
        requests[member] += (GetChunk(ref.name, at, CHUNK_BYTES) for at in _chunk_offsets(ref))
    pieces: dict[str, list[bytes]] = {ref.name: [] for ref in sources}

    def fetch(member: Member) -> None:
        asked = requests[member]
        try:
            replies = peers.send_series(member.address, asked, lambda reply: True, BULK_TIMEOUT_S)
        except ClusterError as error:
            log.info("%s did not send its blocks: %s", member, error)
            return
        for request, reply in zip(asked, replies, strict=True):
            if isinstance(reply, BlockChunk):
                pieces[request.name].append(reply.data)

    map_concurrently(fetch, [*requests])
    blocks = ((ref, b"".join(pieces.pop(ref.name))) for ref in sources)
    return {ref: data for ref, data in blocks if digest_of(data) == ref.digest}


def _chunk_offsets(ref: BlockRef) -> range:
    """Return the offsets of a block's chunks. An empty block has one chunk."""
    return range(0, ref.size_bytes or 1, CHUNK_BYTES)
