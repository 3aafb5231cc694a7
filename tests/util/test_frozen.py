"""The library's ``dataclass`` is that of ``dataclasses``, as far as classes here use it."""

import dataclasses
import inspect

import pytest

from map_reduce import frozen


def classes(maker):
    @maker.dataclass(frozen=True)
    class Place:
        name: str
        port: int = 7
        tags: dict[str, str] = maker.field(default_factory=dict, hash=False, repr=False)

        def __post_init__(self):
            if self.port < 0:
                raise ValueError("port")

    @maker.dataclass(frozen=True, init=False)
    class Paths:
        paths: tuple[str, ...] = maker.field()

        def __init__(self, *paths):
            object.__setattr__(self, "paths", paths)

    @maker.dataclass(frozen=True, init=False)
    class Tables(Paths):
        header: bool = True

    return Place, Paths, Tables


OURS, THEIRS = classes(frozen), classes(dataclasses)


@pytest.mark.parametrize(
    "told",
    [
        lambda place, paths, tables: [place("a"), place(port=8, name="a"), paths("a"), tables("a")],
        lambda place, paths, tables: [place("a") == place("a", 7), place("a") == place("a", 8)],
        lambda place, paths, tables: [tables("a") == paths("a"), paths("a") == tables("a")],
        lambda place, paths, tables: [hash(place("a", tags={"b": "c"})), hash(tables("a", "b"))],
        lambda place, paths, tables: dataclasses.asdict(dataclasses.replace(place("a"), port=9)),
        lambda place, paths, tables: [place("a").tags is place("a").tags, vars(tables("a"))],
        lambda place, paths, tables: [kind.__match_args__ for kind in (place, paths, tables)],
        lambda place, paths, tables: [*inspect.signature(place).parameters],
        lambda place, paths, tables: inspect.signature(tables),
        lambda place, paths, tables: [
            (one.name, one.type, one.default, one.repr, one.hash)
            for one in (*dataclasses.fields(place), *dataclasses.fields(tables))
        ],
        lambda place, paths, tables: [*map(dataclasses.is_dataclass, (place, tables("a"), int))],
    ],
)
def test_it_is_like_that_of_dataclasses(told):
    assert repr(told(*OURS)) == repr(told(*THEIRS))


@pytest.mark.parametrize("place", [OURS[0], THEIRS[0]])
def test_it_refuses_what_that_of_dataclasses_refuses(place):
    for refused in (place, lambda: place("a", 1, {}, 2), lambda: place("a", size=3)):
        with pytest.raises(TypeError):
            refused()
    with pytest.raises(ValueError, match="port"):
        place("a", -1)
    one = place("a")
    with pytest.raises(dataclasses.FrozenInstanceError, match="assign to field 'port'"):
        one.port = 8
    with pytest.raises(dataclasses.FrozenInstanceError, match="delete field 'port'"):
        del one.port
