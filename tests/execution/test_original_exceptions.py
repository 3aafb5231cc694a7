"""Exceptions from user code keep their type and attributes when re-raised in the script."""

from __future__ import annotations

import json
import pickle
import subprocess
import threading
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any

import pytest

from map_reduce.errors import MapError, with_type_of
from map_reduce.pickling.exceptions import BYTES_MAX, pickle_exception


class OfKeywords(Exception):
    def __init__(self, *, code: int, cause: str) -> None:
        super().__init__(f"{cause} ({code})")
        self.code = code


class OfMore(OSError):
    def __init__(self, number: int, text: str, extra: str) -> None:
        super().__init__(number, text)
        self.extra = extra


@dataclass(frozen=True)
class Frozen(Exception):
    line: int


class OwnWay(Exception):
    def __init__(self, one: int, two: int) -> None:
        super().__init__("of two")
        self.sum = one + two

    def __reduce__(self) -> Any:
        return OwnWay, (self.sum, 0)


class Holding(Exception):
    def __init__(self, text: str, held: Any) -> None:
        super().__init__(text, held)
        self.code = 7
        self.held = held


def brought(error: BaseException) -> Any:
    """Pickle an exception as a worker does, and return the error that the client would raise."""
    data = pickle_exception(error)
    assert data
    assert len(data) <= BYTES_MAX
    return with_type_of(MapError, "in map", pickle.loads(data))


def raised(function: Callable[[], Any]) -> Exception:
    try:
        function()
    except Exception as error:  # noqa: BLE001  the caller inspects it
        return error
    raise AssertionError("nothing was raised")


@pytest.mark.parametrize(
    ("error", "attributes"),
    [
        (subprocess.CalledProcessError(3, "ls", b"out"), ("returncode", "cmd", "output")),
        (OfKeywords(code=5, cause="full"), ("code", "args")),
        (OfMore(13, "denied", "more"), ("errno", "strerror", "extra")),
        (raised(lambda: json.loads("{")), ("pos", "lineno", "doc", "msg")),
        (raised(lambda: open("/none/there")), ("errno", "filename")),  # noqa: SIM115
        (raised(lambda: "é".encode("ascii")), ("start", "reason", "object")),
        (Frozen(9), ("line",)),
        (OwnWay(1, 2), ("sum",)),
        (StopIteration(4), ("value",)),
    ],
    ids=lambda value: type(value).__name__ if isinstance(value, Exception) else "",
)
def test_exception_keeps_its_type_and_attributes(
    error: Exception, attributes: tuple[str, ...]
) -> None:
    caught = brought(error)
    assert isinstance(caught, MapError)
    assert isinstance(caught, type(error))
    assert str(caught) == "in map"
    for name in attributes:
        assert getattr(caught, name) == getattr(error, name), name
        assert getattr(caught.original, name) == getattr(error, name), name
    # A process pool in the user's script would pickle the error again.
    again = pickle.loads(pickle.dumps(caught))
    assert isinstance(again, type(error))
    assert str(again) == "in map"


@pytest.mark.parametrize("held", [threading.Lock(), "x" * (BYTES_MAX + 1)], ids=["lock", "large"])
def test_only_unpicklable_exception_attribute_is_dropped(held: Any) -> None:
    caught = brought(Holding("text", held))
    assert isinstance(caught, Holding)
    assert caught.code == 7
    assert caught.original.args[0] == "text"
    assert not hasattr(caught, "held")


def test_exception_cause_is_preserved() -> None:
    def fails() -> None:
        try:
            int("x")
        except ValueError as error:
            raise OfKeywords(code=1, cause="c") from error

    cause = brought(raised(fails)).original.__cause__
    assert type(cause) is ValueError


def test_system_exit_and_keyboard_interrupt_are_not_pickled() -> None:
    assert pickle_exception(SystemExit(1)) == b""
    assert pickle_exception(KeyboardInterrupt()) == b""
