"""The library's ``NamedTuple`` is that of ``typing``, as far as classes here use it."""

from __future__ import annotations

import pickle
import typing
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import pytest

from map_reduce import tuples
from map_reduce.tuples import NamedTuple


class Ours(NamedTuple):
    """A place."""

    name: str
    sizes: Mapping[str, int] | None
    port: int = 7

    @property
    def told(self) -> str:
        return f"{self.name}:{self.port}"


class Theirs(typing.NamedTuple):
    """A place."""

    name: str
    sizes: Mapping[str, int] | None
    port: int = 7


def test_it_is_like_that_of_typing() -> None:
    ours, theirs = Ours("a", None), Theirs("a", None)
    assert ours == theirs
    assert repr(ours) == repr(theirs).replace("Theirs", "Ours")
    assert ours._replace(port=8).told == "a:8"
    assert ours._asdict() == theirs._asdict()
    assert Ours._make(["a", None, 7]) == Ours(sizes=None, name="a") == ours
    assert pickle.loads(pickle.dumps(ours)) == ours
    for about in ("_fields", "_field_defaults", "__doc__", "__module__", "__match_args__"):
        assert getattr(Ours, about) == getattr(Theirs, about)
    assert typing.get_type_hints(Ours) == typing.get_type_hints(Theirs)


@pytest.mark.parametrize("kind", [Ours, Theirs])
def test_it_refuses_what_that_of_typing_refuses(kind: Any) -> None:
    for refused in (lambda: kind("a"), lambda: kind("a", None, 7, 8), lambda: kind._make("a")):
        with pytest.raises(TypeError):
            refused()
    with pytest.raises((TypeError, ValueError), match="size"):
        kind("a", None)._replace(size={})


def test_modules_with_such_classes_leave_annotations_as_text() -> None:
    # Otherwise Python 3.14 does not tell the fields before the class is made.
    for path in Path(tuples.__file__).parent.rglob("*.py"):
        text = path.read_text()
        if "(NamedTuple):" in text:
            assert "from __future__ import annotations" in text, path
