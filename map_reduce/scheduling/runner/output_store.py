"""Stores the output of a finished attempt where its readers expect it.

This node serves map outputs itself. A large result is stored in its replica group, and a small
result is sent inline with the report. In a stage without a shuffle, the output of a map task counts
as a result. The results of all stages but the last are intermediate blocks, which have fewer
copies, unless they are finished output files.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from pathlib import Path

import msgspec

from map_reduce.dht.blocks.disk_store import digest_of_file
from map_reduce.dht.blocks.store import BlockStore
from map_reduce.dht.ring.placement import CHOICES
from map_reduce.messages import (
    AttemptId,
    BlockRef,
    KeptOutput,
    MapOutput,
    Outcome,
    OutputPart,
    ReduceOutput,
    ReduceWork,
    StartAttempt,
    names,
)
from map_reduce.messages.identifiers import UNCHECKED
from map_reduce.scheduling.effects import PutFile, Steps, StoreBlock
from map_reduce.scheduling.jobs.stored_state import KEPT_INLINE_BYTES_MAX
from map_reduce.system.files import discard_file
from map_reduce.util.compression import compress
from map_reduce.workers.interface import OutputData

INLINE_RESULT_BYTES_MAX = 8 << 10
"""Maximum size of a reduce task's output that is sent inline, rather than stored as a block.

Inline outputs go into the job's ledger, which is always sent as a whole.
"""


def is_inline(outcome: MapOutput | ReduceOutput) -> bool:
    """Return whether a result is small enough to be stored in the ledger instead of a block."""
    if isinstance(outcome, ReduceOutput):
        return len(outcome.part.inline) <= INLINE_RESULT_BYTES_MAX
    parts = () if outcome.kept is None else (outcome.kept.part, outcome.kept.sample)
    return all(part is None or len(part.inline) <= KEPT_INLINE_BYTES_MAX for part in parts)


class OutputStore:
    """Stores the output of a node's attempts.

    Args:
        store: the node's own block store.
        choose_name: picks one of several candidate names for a block of a given size.
        digests: whether results need digests; see
            :class:`~map_reduce.dht.blocks.service.RingBlocks`.
        compresses: whether output is compressed. Workers compress their files, and this class
            compresses inline output that it moves to a block.
        check_capacity: returns the reason why the node cannot store more output, or "" if it can.
    """

    def __init__(
        self,
        store: BlockStore,
        choose_name: Callable[[Sequence[str], int], str],
        *,
        digests: bool = True,
        compresses: bool = False,
        check_capacity: Callable[[], str] = lambda: "",
    ) -> None:
        self.digests = digests
        self.compresses = compresses
        self.check_capacity = check_capacity
        self._store = store
        self._choose_name = choose_name

    def has(self, name: str) -> bool:
        """Return whether this node has the named map output."""
        return (
            self._store.bytes_in_memory(name) is not None or self._store.path_of(name) is not None
        )

    def put(self, order: StartAttempt, outcome: Outcome, output: OutputData) -> Steps[Outcome]:
        """Store an attempt's output, and return the outcome with the name of the stored block."""
        attempt = order.attempt
        if isinstance(outcome, ReduceOutput):
            part = outcome.part
            if part.ref is not None and isinstance(output, Path):
                part = yield from self._put_file(order, part, output)
            elif isinstance(order.work, ReduceWork):
                part = yield from self._put_inline(
                    _result_name(order, part), part, INLINE_RESULT_BYTES_MAX
                )
            return msgspec.structs.replace(outcome, part=part)
        if isinstance(outcome, MapOutput) and outcome.kept is not None:
            kept = yield from self._put_kept_output(order, outcome.kept, output)
            return msgspec.structs.replace(outcome, kept=kept)
        if isinstance(outcome, MapOutput) and output is not None:
            name = names.map_output(attempt)
            if isinstance(output, bytes):
                self._store.adopt_bytes(BlockRef(name, len(output), b""), output)
            else:
                self._store.adopt_file(BlockRef(name, output.stat().st_size, b""), output)
            return msgspec.structs.replace(outcome, name=name)
        if isinstance(output, Path):
            discard_file(output)
        return outcome

    def put_bad_records(self, attempt: AttemptId, outcome: Outcome, path: Path) -> Steps[Outcome]:
        """Store an attempt's skipped records as a block, and add that block to the outcome."""
        if not isinstance(outcome, MapOutput | ReduceOutput):
            return outcome
        kept = outcome.kept if isinstance(outcome, MapOutput) else None
        end = 0 if kept is None else _partial_output_end(kept.part)
        ref = yield from self._put_side_file(names.bad_records(attempt, end), path)
        tally = msgspec.structs.replace(outcome.tally, bad_blocks=(ref,))
        return msgspec.structs.replace(outcome, tally=tally)

    def put_spool(self, attempt: AttemptId, outcome: Outcome, path: Path) -> Steps[Outcome]:
        """Store an attempt's spool as a block, and add that block to the outcome."""
        if not isinstance(outcome, MapOutput) or outcome.spool is None:
            return outcome
        ref = yield from self._put_side_file(names.spool(attempt), path)
        spool = msgspec.structs.replace(outcome.spool, ref=ref)
        return msgspec.structs.replace(outcome, spool=spool)

    def _put_side_file(self, name: str, path: Path) -> Steps[BlockRef]:
        digest = digest_of_file(path) if self.digests else UNCHECKED
        ref = BlockRef(name, path.stat().st_size, digest)
        yield PutFile(ref, str(path))
        return ref

    def _put_kept_output(
        self, order: StartAttempt, kept: KeptOutput, output: OutputData
    ) -> Steps[KeptOutput]:
        part = kept.part
        sample = kept.sample
        if isinstance(output, Path):
            part = yield from self._put_file(order, part, output)
        else:
            part = yield from self._put_inline(
                _result_name(order, part), part, KEPT_INLINE_BYTES_MAX
            )
        if sample is not None:
            name = names.sample(order.attempt)
            sample = yield from self._put_inline(name, sample, KEPT_INLINE_BYTES_MAX)
        return msgspec.structs.replace(kept, part=part, sample=sample)

    def _put_file(self, order: StartAttempt, part: OutputPart, path: Path) -> Steps[OutputPart]:
        assert part.ref is not None
        choices = [_result_name(order, part, choice) for choice in range(CHOICES)]
        ref = msgspec.structs.replace(
            part.ref, name=self._choose_name(choices, part.ref.size_bytes)
        )
        yield PutFile(ref.stored, str(path))
        return msgspec.structs.replace(part, ref=ref)

    def _put_inline(self, name: str, part: OutputPart, inline_bytes_max: int) -> Steps[OutputPart]:
        """Move a part's inline data to a block if it is too large for the ledger."""
        if len(part.inline) <= inline_bytes_max:
            return part
        compressed = compress(part.inline) if self.compresses else None
        ref = yield StoreBlock(name, compressed or part.inline)
        if compressed:
            ref = msgspec.structs.replace(ref, plain_bytes=len(part.inline))
        return msgspec.structs.replace(part, inline=b"", ref=ref)

    def discard(self, outcome: Outcome) -> None:
        """Delete this node's copies of the blocks that were stored for an outcome."""
        if isinstance(outcome, ReduceOutput):
            parts: Sequence[OutputPart | None] = [outcome.part]
        elif isinstance(outcome, MapOutput):
            parts = [] if outcome.kept is None else [outcome.kept.part, outcome.kept.sample]
            self._store.discard(outcome.name)
        else:
            return
        refs = [part.ref for part in parts if part is not None]
        if isinstance(outcome, MapOutput) and outcome.spool is not None:
            refs.append(outcome.spool.ref)
        for ref in filter(None, (*refs, *outcome.tally.bad_blocks)):
            self._store.discard(ref.name)

    def delete_job(self, job_id: str, *, blocks: bool) -> None:
        """Delete a job's temporary blocks, or all of its blocks if ``blocks`` is true."""
        self.delete([names.job_prefix(job_id)] if blocks else names.temporary_prefixes(job_id))

    def delete(self, prefixes: Iterable[str]) -> None:
        """Delete the blocks whose names start with any of the prefixes."""
        for prefix in prefixes:
            self._store.delete_prefix(prefix)


def _result_name(order: StartAttempt, part: OutputPart, choice: int = 0) -> str:
    if part.form and order.is_intermediate:
        return names.saved_result(order.attempt, choice)
    end = _partial_output_end(part)
    return names.result(order.attempt, choice, intermediate=order.is_intermediate, piece=end)


def _partial_output_end(part: OutputPart) -> int:
    return 0 if part.span is None else part.span.end
