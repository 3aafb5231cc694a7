"""Assembles a script's blocks on a node from their uploaded parts (``upload_plan.py``).

The handler only starts the build in the background, and the script polls until the build has
finished. The transport holds the repeated request open (``scheduling/master/long_poll.py``), so no
handler blocks.
"""

from __future__ import annotations

import logging
import os
import threading
from collections.abc import Callable, Generator
from functools import partial
from typing import Any

from map_reduce.dht.blocks.disk_store import PART_SUFFIX
from map_reduce.dht.blocks.effects import StorePiece, TransferEffect, UseDisk
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.blocks.transfer import fetch
from map_reduce.dht.blocks.writer import BlockWriter
from map_reduce.dht.transport import Ask, T, translate_effects
from map_reduce.errors import MapReduceError
from map_reduce.messages import BlockParts, BlockRef, BlocksBuilt, BuildBlocks, StillBuilding
from map_reduce.messages.identifiers import CHUNK_BYTES, Member
from map_reduce.system.files import discard_file

log = logging.getLogger(__name__)

BuildSteps = Generator[Ask | UseDisk, Any, T]

BUILD_REQUESTS_MAX = 1000
"""Maximum number of build requests whose outcomes are remembered.

The limit is needed because a killed script never collects its outcomes.
"""


class BlockBuilder:
    """Handles :class:`BuildBlocks` requests by assembling blocks from their parts. Thread-safe.

    Args:
        is_member: returns whether a node is in the ring. This check prevents a script from making
            this node connect to arbitrary addresses.
        start: runs a procedure in the background.
        on_end: called with the name of a build request once its outcome is available.
    """

    def __init__(
        self,
        writer: BlockWriter,
        is_member: Callable[[Member], bool],
        start: Callable[[BuildSteps[None]], object],
        on_end: Callable[[str], None],
        piece_bytes: int = CHUNK_BYTES,
    ) -> None:
        assert writer.kept is not None
        self._writer = writer
        self._parts = writer.kept.store
        self._is_member = is_member
        self._start = start
        self._on_end = on_end
        self._chunk_bytes = piece_bytes
        self._lock = threading.Lock()
        self._outcomes: dict[str, BlocksBuilt | None] = {}
        self._progress = 0

    def handle(self, order: BuildBlocks) -> BlocksBuilt | StillBuilding:
        with self._lock:
            if outcome := self._outcomes.get(order.name):
                del self._outcomes[order.name]
                return outcome
            is_new = order.name not in self._outcomes
            self._outcomes[order.name] = None
            while len(self._outcomes) > BUILD_REQUESTS_MAX:
                del self._outcomes[next(iter(self._outcomes))]
        # Start the build outside the lock, because the build acquires the lock when it finishes.
        if is_new:
            self._start(self._build_all(order))
        return StillBuilding(self._progress)

    def is_building(self, name: str) -> bool:
        with self._lock:
            return name in self._outcomes and self._outcomes[name] is None

    def _build_all(self, order: BuildBlocks) -> BuildSteps[None]:
        built = []
        silent: set[Member] = set()
        for block in order.blocks:
            try:
                if (yield from self._assemble_block(block, silent)):
                    built.append(block.ref)
            except (MapReduceError, OSError) as error:
                log.info("block %s has to be sent again: %s", block.ref.name, error)
        with self._lock:
            self._outcomes[order.name] = BlocksBuilt(tuple(built))
        self._on_end(order.name)

    def _assemble_block(self, block: BlockParts, silent: set[Member]) -> BuildSteps[bool]:
        ref = block.ref
        offset = 0
        is_whole = False
        for part, keepers in block.parts:
            yield UseDisk(partial(self._parts.delete_if_damaged, part.name))
            self._progress += 1
            if self._parts.ref_of(part.name) != part:
                sources = [*filter(self._is_member, keepers)]
                fetching = fetch(part, sources, silent, piece_bytes=self._chunk_bytes)
                yield from translate_effects(fetching, self._translate)
            is_all = (part.size_bytes, part.digest) == (ref.size_bytes, ref.digest)
            if is_all and (yield from self._writer.write(ref, 0, partial(self._link, part, ref))):
                return True
            for start in range(0, part.size_bytes, self._chunk_bytes):
                read = partial(self._parts.read, part.name, start, self._chunk_bytes)
                data, _ = yield UseDisk(read)
                is_whole = yield from self._put_chunk(ref, offset + start, data)
            offset += part.size_bytes
        return is_whole

    def _translate(self, effect: TransferEffect) -> BuildSteps[object]:
        if isinstance(effect, StorePiece):
            return (yield from self._put_chunk(effect.ref, effect.offset, effect.data))
        # Ignore Throttle effects, because transfers on behalf of users are not rate limited.
        return (yield effect) if isinstance(effect, Ask) else None

    def _put_chunk(self, ref: BlockRef, offset: int, data: bytes) -> BuildSteps[bool]:
        self._progress += 1
        return self._writer.put_chunk(ref, offset, data)

    def _link(self, part: BlockRef, ref: BlockRef, store: BlockStore) -> bool:
        """Store a single-part block as a hard link to its part, and return whether that worked."""
        if (path := self._parts.path_of(part.name)) is None or store.ref_of(ref.name):
            return False
        link = path.with_name(f"{os.urandom(8).hex()}{PART_SUFFIX}")
        try:
            os.link(path, link)
            store.adopt_file(ref, link)
        except OSError:
            # Some file systems do not support hard links.
            return False
        finally:
            discard_file(link)
        return True
