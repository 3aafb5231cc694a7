"""A simulated script that uploads each part of a block once, like ``session/uploads.py``."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial

from map_reduce.dht.blocks.transfer import (
    StoreResult,
    is_acknowledged,
    make_too_few_copies_error,
    send,
)
from map_reduce.dht.blocks.upload_plan import HOLD_S, BlockUploader, SendParts
from map_reduce.dht.ring.placement import replica_group
from map_reduce.dht.transport import Procedure, translate_effects
from map_reduce.dht.transport.effects import AskAll
from map_reduce.errors import ClusterError
from map_reduce.messages import BlockRef, names
from map_reduce.messages.identifiers import Member, digest_of
from map_reduce.testing.virtual_cluster.world import VirtualProcess
from simulation.blocks.user import CHUNK_TIMEOUT_S, BlockUser, TransferRules

SCRIPT_ID = "script"
PART_BYTES = 24


class UploadingScript:
    """A simulated uploader. ``reused`` counts the blocks that it stored without sending data."""

    def __init__(self, rules: TransferRules) -> None:
        self._rules = rules
        self._spreader = BlockUploader(SCRIPT_ID)
        self.reused = 0

    def store(
        self, line: Procedure[tuple[Member, ...]], ref: BlockRef, data: bytes
    ) -> VirtualProcess[StoreResult]:
        """Store a block on its replica group, which the lookup ``line`` finds."""
        group = replica_group((yield from line), self._rules.replicas)
        contents = [data[at : at + PART_BYTES] for at in range(0, len(data), PART_BYTES)]
        parts = [
            BlockRef(names.kept(SCRIPT_ID, digest_of(content)), len(content), digest_of(content))
            for content in contents
        ]
        grant = partial(self._grant, dict(zip(parts, contents, strict=True)))
        spread = yield from translate_effects(
            self._spreader.spread({ref: parts}, {ref: [*group]}), grant
        )
        holders = spread.holders[ref]
        self.reused += len(holders) == len(group) and not spread.sent_bytes
        for member in group:
            if member not in holders and (yield from self._send(ref, data, member)):
                holders.append(member)
        if not is_acknowledged(group, holders):
            raise make_too_few_copies_error(ref, holders, group, [])
        return StoreResult(group, tuple(holders))

    def _grant(
        self, contents: Mapping[BlockRef, bytes], effect: SendParts | AskAll
    ) -> VirtualProcess[object]:
        if isinstance(effect, AskAll):
            return (yield effect._replace(timeout_s=HOLD_S + CHUNK_TIMEOUT_S))
        unsent = []
        for part, member in effect.receivers.items():
            if not (yield from self._send(part, contents[part], member)):
                unsent.append(part)
        return unsent

    def _send(self, ref: BlockRef, data: bytes, member: Member) -> VirtualProcess[bool]:
        sending = send(ref, member, piece_bytes=self._rules.piece_bytes)
        try:
            yield from translate_effects(sending, BlockUser(data).grant)
        except ClusterError:
            return False
        return True
