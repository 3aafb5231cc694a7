"""Passes the outputs of cached stages to a job, as input blocks."""

from __future__ import annotations

import pickle
from collections.abc import Callable
from typing import Any

from msgspec.structs import replace

from map_reduce.cache.stages import StageStore
from map_reduce.execution.inputs.side_inputs import adopt_earlier_tokens
from map_reduce.messages import BlockRef, CachedStage, ObjectTokens


class _TokenRemapping:
    """An object that unpickles as an empty list of items, and maps old tokens to current ones.

    It is prepended to cached items whose pickles refer to the script's classes and markers by an
    earlier run's tokens, so that the worker can load them.
    """

    def __init__(self, earlier: ObjectTokens, current: ObjectTokens) -> None:
        self._tokens = earlier, current

    def __reduce__(self) -> tuple[Any, ...]:
        return adopt_earlier_tokens, self._tokens


def restore_output(
    stage: CachedStage, store: StageStore, tokens: ObjectTokens, put: Callable[[bytes], BlockRef]
) -> CachedStage | None:
    """Upload a cached stage's output, and return the stage with references to these blocks.

    Returns None if any of the output is missing or corrupt. Raises ClusterError.
    """
    stored = stage.stored
    assert stored is not None
    if (entries := store.find_output(stored)) is None:
        return None
    prefix = (
        b"" if stored.tokens == tokens else pickle.dumps(_TokenRemapping(stored.tokens, tokens))
    )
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
    """Upload a cached stage's bad records, and return the stage with a tally that refers to them.

    Returns None if any bad records are missing, or if they refer to the script's classes by an
    earlier run's tokens, which only workers can translate. Raises ClusterError.
    """
    stored = stage.stored
    assert stored is not None
    if (entries := store.find_bad_records(stored)) is None:
        return None
    earlier = [token.encode(errors="replace") for _, token in set(stored.tokens) - set(tokens)]
    blocks = []
    for entry in entries:
        data = store.read(entry)
        if data is None or any(token in data for token in earlier):
            return None
        blocks.append(put(data))
    tally = replace(stored.tally, bad_blocks=tuple(blocks))
    return replace(stage, stored=replace(stored, tally=tally))
