"""A node rejects oversized and invalid job specifications."""

from __future__ import annotations

import pytest

from map_reduce.errors import ProtocolError
from map_reduce.messages import SPEC_BYTES_MAX, BlockRef
from map_reduce.scheduling.effects import FetchBlock
from map_reduce.scheduling.master.specification import read_specification


def test_oversized_specification_is_rejected_before_fetch() -> None:
    steps = read_specification(BlockRef("j/spec", SPEC_BYTES_MAX + 1, b"d"))
    with pytest.raises(ProtocolError, match=f"{SPEC_BYTES_MAX + 1} bytes, more than"):
        next(steps)


def test_invalid_specification_is_rejected() -> None:
    ref = BlockRef("j/spec", SPEC_BYTES_MAX, b"d")
    steps = read_specification(ref)
    assert next(steps) == FetchBlock(ref)
    with pytest.raises(ProtocolError, match="specification cannot be read"):
        steps.send(b"no specification")
