"""Stores and replicates the output of a pipeline's stages in the engine.

    attempt finishes ──▶ Engine.replicate ──▶ two workers have its part ──▶ attempt is accepted

A lost part cannot be recomputed on its own: its input may already be deleted, its functions may use
random numbers, and later tasks may already have read some of it. Each part is therefore copied to a
second worker if there is one, and again whenever workers join or leave. If an attempt needs a part
with no remaining copy, the job restarts (``scheduling/jobs/stages.py``).
"""

from __future__ import annotations

import logging
import threading
import weakref
from collections.abc import Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from typing import Any

from msgspec.structs import replace

from map_reduce.engines import Engine
from map_reduce.engines.stored_objects import StoredBytes
from map_reduce.errors import BlockMissingError
from map_reduce.messages import (
    Failed,
    Failure,
    MapOutput,
    Outcome,
    OutputPart,
    ReduceOutput,
    StartAttempt,
)

CONCURRENT_COPIES_MAX = 32

REPLICATIONS_MAX = 3
"""Maximum number of attempts to replicate a part, in case the destination worker dies."""

_log = logging.getLogger(__name__)


class StagePart(StoredBytes):
    """One attempt's part of a stage's output, stored in the engine."""

    def __init__(self, kept: Any, size_bytes: int, checksums: Sequence[int]) -> None:
        super().__init__(kept, [size_bytes], checksums)
        self.copying = threading.Lock()


class PartCopier:
    """Replicates the parts of stage outputs, using background threads to wait for the engine.

    Attributes:
        can_replicate: whether the engine supports replication.
    """

    def __init__(self, engine: Engine) -> None:
        self.can_replicate = hasattr(engine, "replicate")
        self._engine: Any = engine
        self._threads = ThreadPoolExecutor(CONCURRENT_COPIES_MAX, "map-reduce-engine-copy")

    def replicate(self, part: StagePart) -> Future[None]:
        """Start replicating a part, and return the future, which is also stored as ``part.probe``.

        The future fails with BlockMissingError if the part is already lost.
        """
        if part.probe is None or part.probe.running() or part.probe.done():
            part.probe = self._threads.submit(self._replicate, weakref.ref(part))
            part.probe.add_done_callback(drop_traceback)
        return part.probe

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _replicate(self, reference: weakref.ref[StagePart]) -> None:
        # The part has been garbage collected, so no stage needs it any more.
        if (part := reference()) is None:
            return
        with part.copying:
            for _ in range(REPLICATIONS_MAX):
                try:
                    part.kept = self._engine.replicate(part.kept)
                except BlockMissingError:
                    raise
                except Exception as error:  # noqa: BLE001  an engine can raise anything
                    _log.info("the engine could not replicate part of a stage's output: %r", error)
                else:
                    return


def drop_traceback(future: Future[Any]) -> None:
    """Clear the traceback of a future's exception, whose frames would keep stored data alive."""
    if not future.cancelled() and (error := future.exception()) is not None:
        error.__traceback__ = None


def with_part_name(outcome: Outcome, name: str) -> Outcome:
    """Return a copy of an attempt's outcome that refers to its output part by this name."""
    if isinstance(outcome, MapOutput) and outcome.kept is not None:
        return replace(
            outcome, kept=replace(outcome.kept, part=_rename_part(outcome.kept.part, name))
        )
    assert isinstance(outcome, ReduceOutput)
    return replace(outcome, part=_rename_part(outcome.part, name))


def _rename_part(part: OutputPart, name: str) -> OutputPart:
    assert part.ref is not None
    return replace(part, ref=replace(part.ref, name=name))


def make_lost_part_failure(order: StartAttempt) -> Failed:
    """Return the failure that restarts a job because all copies of a required part are lost."""
    message = (
        f"{order.display_attempt_id} needs output of an earlier stage that the engine has lost. "
        "A job "
        "cannot restart once a loop has items from its handle: loop over the pipeline itself, "
        "without start()"
    )
    return Failed(Failure(BlockMissingError.__name__, message), retry=False)
