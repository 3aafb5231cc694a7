"""Keeps the output of a pipeline's stages in the engine, with a second copy.

    an attempt ends ──▶ Engine.replicate ──▶ two workers have its part ──▶ the attempt counts

A lost part cannot be made again alone. Its input can be deleted already, its functions can use
random numbers, and later tasks can have read some of it. So each part gets a second copy if there
is a second worker, and again whenever workers have come or gone. If an attempt needs a part that
has no copy left, the job restarts (``scheduling/jobs/stages.py``).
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
from map_reduce.engines.stored_objects import KeptBytes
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

COPIES_AT_ONCE = 32

REPLICATIONS_MAX = 3
"""How often a copy is tried. The worker that should get it can die too."""

_log = logging.getLogger(__name__)


class StagePart(KeptBytes):
    """A part of a stage's output."""

    def __init__(self, kept: Any, size_bytes: int, checksums: Sequence[int]) -> None:
        super().__init__(kept, [size_bytes], checksums)
        self.copying = threading.Lock()


class PartCopier:
    """Gives the parts of stages their second copies. It waits for them in threads of its own.

    Attributes:
        is_able: whether the engine can make copies.
    """

    def __init__(self, engine: Engine) -> None:
        self.is_able = hasattr(engine, "replicate")
        self._engine: Any = engine
        self._threads = ThreadPoolExecutor(COPIES_AT_ONCE, "map-reduce-engine-copy")

    def secure(self, part: StagePart) -> Future[None]:
        """Let the engine copy a part. Returns its new ``probe``, which gets a BlockMissingError if
        it is lost already."""
        if part.probe is None or part.probe.running() or part.probe.done():
            part.probe = self._threads.submit(self._secure, weakref.ref(part))
            part.probe.add_done_callback(drop_traceback)
        return part.probe

    def close(self) -> None:
        self._threads.shutdown(wait=False, cancel_futures=True)

    def _secure(self, reference: weakref.ref[StagePart]) -> None:
        if (part := reference()) is None:  # no stage needs it any more
            return
        with part.copying:
            for _ in range(REPLICATIONS_MAX):
                try:
                    part.kept = self._engine.replicate(part.kept)
                except BlockMissingError:
                    raise
                except Exception as error:  # noqa: BLE001  an engine can raise anything
                    _log.info("the engine could not copy a part of a stage: %r", error)
                else:
                    return


def drop_traceback(future: Future[Any]) -> None:
    """The frames of an error would keep its part alive."""
    if not future.cancelled() and (error := future.exception()) is not None:
        error.__traceback__ = None


def with_part_named(outcome: Outcome, name: str) -> Outcome:
    """Return the outcome of an attempt whose part the pool keeps under this name."""
    if isinstance(outcome, MapOutput) and outcome.kept is not None:
        return replace(outcome, kept=replace(outcome.kept, part=_named(outcome.kept.part, name)))
    assert isinstance(outcome, ReduceOutput)
    return replace(outcome, part=_named(outcome.part, name))


def _named(part: OutputPart, name: str) -> OutputPart:
    assert part.ref is not None
    return replace(part, ref=replace(part.ref, name=name))


def part_lost(order: StartAttempt) -> Failed:
    """The outcome that restarts a job, because an attempt needs a part that has no copy left."""
    message = (
        f"{order.shown_attempt} needs output of an earlier stage that the engine has lost. A job "
        "cannot restart once a loop has items from its handle: loop over the pipeline itself, "
        "without start()"
    )
    return Failed(Failure(BlockMissingError.__name__, message), retry=False)
