"""Stores the output of an ended attempt where its readers find it.

This node serves a map output itself. A large result is stored in its replica group, and a small one
travels inline with the report.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

import msgspec

from map_reduce.blocks.store import BlockStore
from map_reduce.jobs.steps import PutFile, Steps, StoreBlock
from map_reduce.messages import (
    BlockRef,
    MapOutput,
    Outcome,
    ReduceOutput,
    ReduceWork,
    StartAttempt,
    names,
)
from map_reduce.ring.placement import CHOICES
from map_reduce.workers.interface import OutputData

INLINE_RESULT_BYTES_MAX = 8 << 10
"""Larger outputs of reduce tasks are stored as blocks, because inline outputs go into the job's
ledger, which is always sent as a whole."""


def is_inline(outcome: ReduceOutput) -> bool:
    """Whether the result goes into the ledger, and not into a block that other nodes keep."""
    return len(outcome.part.inline) <= INLINE_RESULT_BYTES_MAX


class OutputStore:
    """Stores the output of a node's attempts.

    Args:
        store: the node's own blocks.
        choose_name: chooses one of several names under which to store a number of bytes.
        digests: whether results need digests; see :class:`~map_reduce.blocks.service.RingBlocks`.
        no_room: returns why the node cannot store more output now, or "" if it can.
    """

    def __init__(
        self,
        store: BlockStore,
        choose_name: Callable[[Sequence[str], int], str],
        *,
        digests: bool = True,
        no_room: Callable[[], str] = lambda: "",
    ) -> None:
        self.digests = digests
        self.no_room = no_room
        self._store = store
        self._choose_name = choose_name

    def has(self, name: str) -> bool:
        """Whether this node has the map output with this name."""
        return (
            self._store.bytes_in_memory(name) is not None or self._store.path_of(name) is not None
        )

    def put(self, order: StartAttempt, outcome: Outcome, output: OutputData) -> Steps[Outcome]:
        """Store an attempt's output. Returns the outcome with the name of the stored block."""
        if isinstance(order.work, ReduceWork) and isinstance(outcome, ReduceOutput):
            part = outcome.part
            if not is_inline(outcome):
                ref = yield StoreBlock(names.result(order.attempt), part.inline)
                part = msgspec.structs.replace(part, inline=b"", ref=ref)
                return msgspec.structs.replace(outcome, part=part)
        if output is None:
            return outcome
        if isinstance(outcome, MapOutput):
            name = names.map_output(order.attempt)
            if isinstance(output, bytes):
                self._store.adopt_bytes(BlockRef(name, len(output), b""), output)
            else:
                self._store.adopt_file(BlockRef(name, output.stat().st_size, b""), output)
            return msgspec.structs.replace(outcome, name=name)
        if isinstance(output, bytes):
            return outcome  # only a map attempt returns bytes
        if isinstance(outcome, ReduceOutput) and outcome.part.ref is not None:
            choices = [names.result(order.attempt, choice) for choice in range(CHOICES)]
            name = self._choose_name(choices, outcome.part.ref.size_bytes)
            ref = msgspec.structs.replace(outcome.part.ref, name=name)
            yield PutFile(ref, str(output))
            return msgspec.structs.replace(
                outcome, part=msgspec.structs.replace(outcome.part, ref=ref)
            )
        output.unlink(missing_ok=True)
        return outcome

    def delete_job(self, job_id: str, *, blocks: bool) -> None:
        """Delete the blocks that only a running job needs. With ``blocks``, delete all of them."""
        for prefix in [names.of_job(job_id)] if blocks else names.temporary_prefixes(job_id):
            self._store.delete_prefix(prefix)
