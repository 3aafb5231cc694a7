"""Uploads a script's large data to a cluster, without sending the same data twice.

``dht/blocks/upload_plan.py`` plans the uploads.
"""

from __future__ import annotations

import itertools
import logging
import os
import threading
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from functools import cache, partial

from map_reduce.dht.blocks.client_transfer import BULK_TIMEOUT_S, OutgoingBlock, Upload
from map_reduce.dht.blocks.service import RingBlocks
from map_reduce.dht.blocks.upload_plan import BlockUploader, SendParts, SpreadResult
from map_reduce.dht.transport.effects import AskAll
from map_reduce.dht.transport.peers import Peers, perform
from map_reduce.dht.transport.threads import map_concurrently, try_start_thread
from map_reduce.errors import ClusterError, Unreachable
from map_reduce.messages import LARGE_BYTES_MIN, BlockRef, KeepPartsAlive, Message, Ping, names
from map_reduce.messages.identifiers import DIGEST_BYTES, Member, digest_of
from map_reduce.messages.timeouts import CUT_OFF_S_MAX
from map_reduce.pickling.buffers import locate_buffers
from map_reduce.session.heartbeat import LIVENESS_RENEW_S, LivenessRequest

log = logging.getLogger(__name__)

_Parts = list[tuple[BlockRef, memoryview]]


class Uploads:
    """Manages the large uploads of one session. Thread-safe."""

    def __init__(self, peers: Peers, blocks: RingBlocks) -> None:
        self._peers = peers
        self._blocks = blocks
        self._script_id = os.urandom(32).hex()
        self._spreader = BlockUploader(self._script_id)
        self._lock = threading.Lock()
        self._liveness_requests: dict[Member, LivenessRequest] = {}
        self._closed = threading.Event()

    def store(self, blocks: Mapping[BlockRef, bytes], *, are_functions: bool) -> int:
        """Store blocks on the ring, and return the number of bytes that had to be sent.

        Raises the same errors as ``RingBlocks.put``.
        """
        spread = SpreadResult({}, sum(ref.size_bytes for ref in blocks))
        # Lookup errors can be ignored here, because put_all() repeats the lookups.
        with suppress(Unreachable):
            groups = {ref: self._blocks.group(ref) for ref in blocks}
            parts = {ref: self._split(blocks[ref], ref.digest, are_functions) for ref in blocks}
            spread = self._distribute_blocks(parts, groups)
        self._blocks.put_all(blocks, spread.holders)
        return spread.sent_bytes

    def make_upload_callback(
        self, data: bytes, *, are_functions: bool
    ) -> Callable[[Member], str | None]:
        """Return a thread-safe function that delivers a loop's data to a given node.

        The function returns a name for ``UploadCache.take``, or None if the node did not receive
        the data.
        """
        first_upload_lock = threading.Lock()
        has_holder = threading.Event()

        @cache
        def split() -> tuple[bytes, _Parts]:
            digest = digest_of(data)
            return digest, self._split(data, digest, are_functions)

        def spread(member: Member) -> str | None:
            digest, parts = split()
            ref = BlockRef(names.kept(self._script_id, os.urandom(DIGEST_BYTES)), len(data), digest)
            if not self._distribute_blocks({ref: parts}, {ref: [member]}).holders[ref]:
                return None
            has_holder.set()
            return ref.name

        def deliver(member: Member) -> str | None:
            # Upload to one node at a time until one succeeds. Other nodes can then fetch the data
            # from that node.
            with first_upload_lock:
                if not has_holder.is_set():
                    return spread(member)
            return spread(member)

        return deliver

    def close(self) -> None:
        """Close the liveness requests, so that the nodes can free all uploaded parts."""
        with self._lock:
            self._closed.set()
            for attendance in self._liveness_requests.values():
                attendance.drop()

    def _split(self, data: bytes, digest: bytes, are_functions: bool) -> _Parts:
        boundaries = _find_array_boundaries(data) if are_functions else []
        parts = []
        for start, end in itertools.pairwise([0, *boundaries, len(data)]):
            content = memoryview(data)[start:end]
            own = digest_of(content) if boundaries else digest
            parts.append((BlockRef(names.kept(self._script_id, own), len(content), own), content))
        return parts

    def _distribute_blocks(
        self, blocks: Mapping[BlockRef, _Parts], groups: Mapping[BlockRef, Sequence[Member]]
    ) -> SpreadResult:
        parts = {ref: [part for part, _ in own] for ref, own in blocks.items()}
        contents = dict(itertools.chain(*blocks.values()))
        members = [*{member for group in groups.values() for member in group}]
        present = {*itertools.compress(members, map_concurrently(self._signal_liveness, members))}
        reachable = {ref: [at for at in group if at in present] for ref, group in groups.items()}
        return perform(self._spreader.spread(parts, reachable), partial(self._execute, contents))

    def _execute(
        self, contents: Mapping[BlockRef, memoryview], effect: SendParts | AskAll
    ) -> object:
        if isinstance(effect, AskAll):
            asked = effect.messages
            replies = map_concurrently(
                lambda at: self._try_request(at, asked[at], BULK_TIMEOUT_S), [*asked]
            )
            return dict(zip(asked, replies, strict=True))

        def load(part: BlockRef, offset: int, length_bytes: int) -> bytes:
            return bytes(contents[part][offset : offset + length_bytes])

        receivers = effect.receivers
        blocks = [OutgoingBlock(part, partial(load, part), [at]) for part, at in receivers.items()]
        return Upload(self._peers, blocks, is_retry=False).finish()

    def _try_request(
        self, node: Member, message: Message, timeout_s: float | None = None
    ) -> Message | None:
        try:
            return self._peers.send(node.address, message, timeout_s)
        except ClusterError as error:
            log.info("skipping node %s for an upload: %s", node, error)
            return None

    def _signal_liveness(self, member: Member) -> bool:
        """Signal to a node that this script is alive. Return whether the node seems responsive."""
        is_silent = self._peers.is_silent(member.address)
        if not is_silent and self._renew(member):
            return True
        # The ping opens an idle connection, which the liveness request needs.
        responded = (
            self._try_request(member, Ping(), None if is_silent else BULK_TIMEOUT_S) is not None
        )
        self._renew(member)
        return responded

    def _renew(self, member: Member) -> bool:
        with self._lock:
            if not self._liveness_requests:
                name = "map-reduce-uploads"
                try_start_thread(
                    threading.Thread(target=self._renew_periodically, name=name, daemon=True)
                )
            new = LivenessRequest(
                self._peers, member, KeepPartsAlive(self._script_id, CUT_OFF_S_MAX)
            )
            return (
                not self._closed.is_set()
                and self._liveness_requests.setdefault(member, new).renew()
            )

    def _renew_periodically(self) -> None:
        while not self._closed.wait(LIVENESS_RENEW_S):
            for member in [*self._liveness_requests]:
                self._try_request(member, Ping(), BULK_TIMEOUT_S)
                self._renew(member)


def _find_array_boundaries(functions: bytes) -> list[int]:
    """Return the offsets at which to split a code bundle for uploading.

    Each large array becomes a separate part, which other bundles can reuse.
    """
    spans = locate_buffers(functions)
    large = [span for span in spans if span[1] - span[0] >= LARGE_BYTES_MIN]
    return sorted({*itertools.chain(*spans[:1], *large)})
