"""Tests procedures independently of the code that executes their requests."""

from __future__ import annotations

from collections.abc import Callable, Generator

import pytest

from map_reduce.dht.transport import translate_effects
from map_reduce.dht.transport.peers import perform

Steps = Generator[str, int, int]


def failing(wanted: str) -> int:
    raise OSError(f"no {wanted}")


def granted(wanted: str) -> Steps:
    return (yield wanted)


@pytest.mark.parametrize(
    "wrap", [lambda steps: steps, lambda steps: translate_effects(steps, granted)]
)
def test_request_error_is_thrown_into_procedure_and_propagates(
    wrap: Callable[[Steps], Steps],
) -> None:
    ended: list[str] = []

    def asking() -> Steps:
        try:
            return (yield "disk")
        except OSError as error:
            ended.append(str(error))
            raise

    with pytest.raises(OSError, match="no disk"):
        perform(wrap(asking()), failing)
    assert ended == ["no disk"]
