"""Plans how a script uploads large blocks, so that it sends each byte only once.

A block consists of *parts*, which are named by their digests. Most blocks have a single part. The
script sends each new part to one node, and then asks every node that should hold the block to
*build* it. The nodes fetch the parts from each other (``assembly.py``) and cache them
(``upload_cache.py``)::

    script ── new parts ──▶ one node ◀── fetch ── the other nodes
       └───── BuildBlocks ─────┴──────────────────────┘

Correctness never depends on a cached part. Each node confirms its own copy of the block, and the
caller sends the whole block to any node that has not confirmed it.
"""

from __future__ import annotations

import itertools
from collections import defaultdict
from collections.abc import Generator, Mapping, Sequence
from typing import Any, NamedTuple

from map_reduce.dht.transport.effects import AskAll
from map_reduce.messages import BlockParts, BlockRef, BlocksBuilt, BuildBlocks, StillBuilding
from map_reduce.messages.identifiers import Member

TRIES_MAX = 2
"""Maximum number of attempts at an upload.

The second attempt resends any parts that were evicted, or were stored on a node that died.
"""

HOLD_S = 15.0
"""Seconds without progress after which the script abandons a node that is building blocks.

This is longer than the node itself waits for an unresponsive holder of a part.
"""


class SendParts(NamedTuple):
    """An effect that uploads each part to its node, and returns the parts that failed."""

    receivers: Mapping[BlockRef, Member]


Holders = dict[BlockRef, list[Member]]


class SpreadResult(NamedTuple):
    """The nodes that built each block, and the total size of the parts that had to be uploaded."""

    holders: Holders
    sent_bytes: int


class BlockUploader:
    """Uploads a script's large blocks, and remembers which nodes have cached their parts.

    Several of its procedures can run concurrently.
    """

    def __init__(self, script_id: str) -> None:
        self._script_id = script_id
        self._keepers: dict[BlockRef, tuple[Member, ...]] = {}
        self._turns = itertools.count()

    def spread(
        self, blocks: Mapping[BlockRef, Sequence[BlockRef]], groups: Holders
    ) -> Generator[SendParts | AskAll, Any, SpreadResult]:
        """Upload any new parts, and ask each block's replicas to assemble the block from its
        parts."""
        holders: Holders = {ref: [] for ref in blocks}
        unfit: set[Member] = set()
        new: set[BlockRef] = set()
        for _ in range(TRIES_MAX):
            lacking = {
                ref: members
                for ref, group in groups.items()
                if (members := [at for at in group if at not in unfit and at not in holders[ref]])
            }
            receivers = {
                part: members[next(self._turns) % len(members)]
                for ref, members in lacking.items()
                for part in blocks[ref]
                if not self._keepers.get(part)
            }
            new.update(receivers)
            unsent = yield SendParts(receivers)
            unfit.update(receivers[part] for part in unsent)
            for part, member in receivers.items():
                self._keepers[part] = () if part in unsent else (member,)

            orders = defaultdict(list)
            for ref, members in lacking.items():
                parts = tuple((part, self._keepers[part]) for part in blocks[ref])
                for member in members:
                    if member not in unfit:
                        orders[member].append(BlockParts(ref, parts))
            unfit.update((yield from self._build(orders, holders)))
            # Assume that only the nodes that have assembled a block hold its parts. If there are no
            # such nodes, the parts are uploaded again.
            for ref in lacking:
                self._keepers.update(dict.fromkeys(blocks[ref], tuple(holders[ref])))
        return SpreadResult(holders, sum(part.size_bytes for part in new))

    def _build(
        self, orders: Mapping[Member, Sequence[BlockParts]], holders: Holders
    ) -> Generator[AskAll, Any, list[Member]]:
        """Ask nodes to assemble blocks, and poll them until they finish.

        Update ``holders``, and return the nodes that have stalled or stopped responding.
        """
        name = f"{self._script_id}/{next(self._turns)}"
        asked = {at: BuildBlocks(name, tuple(blocks), HOLD_S) for at, blocks in orders.items()}
        earlier: dict[Member, object] = {}
        failed = []
        while asked:
            replies = yield AskAll(dict(asked))
            for member in [*asked]:
                reply = replies.get(member)
                if isinstance(reply, StillBuilding) and reply != earlier.get(member):
                    continue
                del asked[member]
                if isinstance(reply, BlocksBuilt):
                    for ref in reply.refs:
                        holders[ref].append(member)
                else:
                    failed.append(member)
            earlier = replies
        return failed
