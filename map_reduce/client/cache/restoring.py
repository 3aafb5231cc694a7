"""Hands the outputs of stored stages to a job, as blocks of its input."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from map_reduce.cache.stages import StageStore
from map_reduce.client.cache.legacy_rejections import has_refusal
from map_reduce.execution.pipeline.side_inputs import adopt_earlier_tokens
from map_reduce.messages import BlockRef, CachedStage, ObjectTokens


class _Adoption:
    """Its pickle is an empty list of items. Reading it prepares a worker for the items after it,
    whose pickles name the script's classes and markers as an earlier run did."""

    def __init__(self, earlier: ObjectTokens, current: ObjectTokens) -> None:
        self._tokens = earlier, current

    def __reduce__(self) -> tuple[Any, ...]:
        return adopt_earlier_tokens, self._tokens


def restore_output(
    stage: CachedStage, store: StageStore, tokens: ObjectTokens, put: Callable[[bytes], BlockRef]
) -> CachedStage | None:
    """Return a stored stage with the blocks of its output; None if some of it is gone or damaged.

    Raises ClusterError.
    """
    stored = stage.stored
    assert stored is not None
    if (entries := store.find_output(stored)) is None:
        return None
    prefix = b"" if stored.tokens == tokens else pickle.dumps(_Adoption(stored.tokens, tokens))
    blocks = []
    for entry in entries:
        if (data := store.read(entry)) is None:
            return None
        blocks.append(put(prefix + data))
    sample = blocks.pop() if stored.has_sample else None
    return replace(stage, blocks=tuple(blocks), sample=sample)


def restore_bad_records(
    stage: CachedStage, store: StageStore, tokens: ObjectTokens, put: Callable[[bytes], BlockRef]
) -> CachedStage | None:
    """Return a stored stage whose tally names blocks of this job. Raises ClusterError.

    Returns None if some bad records are gone or are refusals of a store. Also if they have objects
    of the script's classes as an earlier run named them, which only workers can rename.
    """
    stored = stage.stored
    assert stored is not None
    if (entries := store.find_bad_records(stored)) is None:
        return None
    earlier = [token.encode(errors="replace") for _, token in set(stored.tokens) - set(tokens)]
    blocks = []
    for entry in entries:
        data = store.read(entry)
        if data is None or has_refusal(data) or any(token in data for token in earlier):
            return None
        blocks.append(put(data))
    tally = replace(stored.tally, bad_blocks=tuple(blocks))
    return replace(stage, stored=replace(stored, tally=tally))
