"""The C extension finds the same global variables as the Python fallback."""

from __future__ import annotations

import enum
import random
import sys
import types

import pytest

from map_reduce.pickling import state
from map_reduce.util.native import compiled

pytestmark = pytest.mark.skipif(compiled is None, reason="needs the C extension")


class Text(str):
    pass


@pytest.mark.parametrize("seed", range(5))
def test_installed_globals_equal_those_of_the_fallback(
    seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    rng = random.Random(seed)
    data = [[], {}, object(), Text(), enum.Enum]
    values = [*data, None, 1 << 70, "a", (), len, Text, sys, lambda: 0]
    own = types.ModuleType("own")
    vars(own).update(shared=data[0], private=[])
    modules = {"own": own, "blocked": None}
    for number in range(5):
        module = types.ModuleType(f"map_reduce.sample_{number}")
        vars(module).update({name: rng.choice(values) for name in [*"abcdefghijklmnop\ud800", 7]})
        modules[module.__name__] = module
    values.append(own.private)

    found = [*map(state.InstalledGlobals(modules).find, values)]
    monkeypatch.setattr(state, "compiled", None)
    assert found == [*map(state.InstalledGlobals(modules).find, values)]
    assert all(found[: len(data)])
    assert not any(found[len(data) :])


def test_global_of_unloaded_user_module_is_not_installed() -> None:
    own = types.ModuleType("own")
    vars(own).update(private=[])
    modules = {"own": own}
    installed = state.InstalledGlobals(modules)
    del modules["own"]
    assert installed.find(own.private) is None
