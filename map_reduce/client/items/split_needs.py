"""Stores the functions and arrays that some batches of an open job need, once for each job."""

from __future__ import annotations

import os
from typing import NamedTuple

from map_reduce.client.cluster.outage import despite_outage
from map_reduce.messages import BlockRef, Functions, SideInput, SplitNeeds, names
from map_reduce.session.cluster import Session

NAME_BYTES = 8


class SharedBytes:
    """Bytes that a node fetches once. Tasks find their file by ``name``: see ``RunningTask``."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.name = os.urandom(NAME_BYTES).hex()


class CodeBytes(SharedBytes):
    """Pickled functions. The other arguments are fields of :class:`Functions`."""

    def __init__(self, data: bytes, imports: bytes, secrets: tuple[tuple[str, bytes], ...]) -> None:
        super().__init__(data)
        self.imports = imports
        self.secrets = secrets


class ItemNeeds(NamedTuple):
    """The functions that map a batch in place of the job's own, and the bytes that they read."""

    code: CodeBytes
    shared: tuple[SharedBytes, ...]

    @property
    def size_bytes(self) -> int:
        return sum(len(block.data) for block in (self.code, *self.shared))


class NeededBlocks:
    """The blocks that one job has for the needs of its batches."""

    def __init__(self, session: Session, job_id: str) -> None:
        self._session = session
        self._job_id = job_id
        self._stored: dict[str, BlockRef] = {}
        self.size_bytes = 0

    def store(self, needs: ItemNeeds) -> SplitNeeds:
        """Store those that are missing. Raises ClusterError."""
        code = needs.code
        digest = code.name.encode()  # the block of a node that is alone has none
        functions = Functions(b"", self._put(code), digest, code.imports, code.secrets)
        return SplitNeeds(functions, tuple(SideInput(0, self._put(one)) for one in needs.shared))

    def _put(self, block: SharedBytes) -> BlockRef:
        if block.name not in self._stored:
            name = names.shared_block(self._job_id, block.name)
            self._stored[block.name] = despite_outage(
                self._session, lambda: self._session.blocks.put(name, block.data)
            )
            self.size_bytes += len(block.data)
        return self._stored[block.name]
