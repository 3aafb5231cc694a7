"""Decides how a script gets large blocks to their nodes, and sends each byte only once.

A block consists of *parts*, which are named by their digests. Most blocks are one part. The script
sends each new part to one node. Then it asks all nodes that are to hold the block to *build* it.
They fetch the parts from each other (``assembly.py``), and keep them (``upload_cache.py``)::

    script ── new parts ──▶ one node ◀── fetch ── the other nodes
       └───── BuildBlocks ─────┴──────────────────────┘

Nothing depends on a kept part. Each node confirms its own copy of the block, and the caller sends
the block itself to every node that has not done so.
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
"""The second try is for parts that were freed, or whose only holder has died."""

HOLD_S = 15.0
"""A node that makes no progress for so long is given up. It waits less for a silent holder."""


class SendParts(NamedTuple):
    """Send each part to its node, and resume with the parts that were not stored."""

    receivers: Mapping[BlockRef, Member]


Holders = dict[BlockRef, list[Member]]


class SpreadResult(NamedTuple):
    """The nodes that have built each block, and the size of the parts that no node had kept."""

    holders: Holders
    sent_bytes: int


class Spreader:
    """Remembers which nodes keep the parts of one script. Its procedures can run side by side."""

    def __init__(self, script_id: str) -> None:
        self._script_id = script_id
        self._keepers: dict[BlockRef, tuple[Member, ...]] = {}
        self._turns = itertools.count()

    def spread(
        self, blocks: Mapping[BlockRef, Sequence[BlockRef]], groups: Holders
    ) -> Generator[SendParts | AskAll, Any, SpreadResult]:
        """Have each block built from its parts by its group."""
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
            for ref in lacking:  # if no node could build it, its parts are sent again
                self._keepers.update(dict.fromkeys(blocks[ref], tuple(holders[ref])))
        return SpreadResult(holders, sum(part.size_bytes for part in new))

    def _build(
        self, orders: Mapping[Member, Sequence[BlockParts]], holders: Holders
    ) -> Generator[AskAll, Any, list[Member]]:
        """Add to the ``holders``, and return the nodes that have fallen silent or got stuck."""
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
