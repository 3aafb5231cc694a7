"""What version 0.1.0 offered is still there: names, arguments, commands, flags, settings.

``released_0_1_0.json`` lists it, as :func:`offered` gives it for that version. It never changes.
"""

import argparse
import dataclasses
import importlib
import inspect
import json
from pathlib import Path

import pytest

from map_reduce.cli.parser import build_parser
from map_reduce.server.configs import ClusterConfig, NodeConfig

RELEASED = json.loads(Path(__file__).with_name("released_0_1_0.json").read_text())
MODULES = [
    "map_reduce",
    "map_reduce.client.server_interface",
    "map_reduce.errors",
    "map_reduce.job",
    "map_reduce.reducers",
    "map_reduce.server.configs",
    "map_reduce.testing",
]


def arguments(thing):
    """Name and kind of each, and whether it can be left out; None if Python does not tell."""
    try:
        found = inspect.signature(thing).parameters.values()
    except (TypeError, ValueError):
        return None
    return [[each.name, each.kind.name, each.default is not each.empty] for each in found]


def names_of(module):
    names = getattr(module, "__all__", None)
    if names is not None:
        return names
    return [
        name
        for name, thing in vars(module).items()
        if not name.startswith("_") and getattr(thing, "__module__", None) == module.__name__
    ]


def offered():
    """Every public name, with the arguments of what can be called."""
    found = {}
    for path in MODULES:
        module = importlib.import_module(path)
        for name in names_of(module):
            thing = getattr(module, name)
            found[f"{path}.{name}"] = arguments(thing) if callable(thing) else None
            for below in dir(thing) if inspect.isclass(thing) else ():
                if not below.startswith("_") and below != "add_note":  # Python's, since 3.11
                    part = inspect.getattr_static(thing, below)
                    is_value = isinstance(part, property | int | str) or not callable(part)
                    found[f"{path}.{name}.{below}"] = (
                        None if is_value else arguments(getattr(thing, below))
                    )
    return found


def flags():
    """Every flag of every command."""
    todo, found = [("map-reduce", build_parser())], []
    while todo:
        name, parser = todo.pop()
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                todo += [(f"{name} {command}", sub) for command, sub in action.choices.items()]
            else:
                found += [f"{name} {flag}" for flag in action.option_strings or [action.dest]]
    return found


def variables():
    return [
        setting.metadata["variable"]
        for config in (ClusterConfig, NodeConfig)
        for setting in dataclasses.fields(config)
    ]


def takes(today, then):
    """Whether a call that was right by the old arguments is right by those of today."""
    names = {name: (kind, optional) for name, kind, optional in today}
    positional = "POSITIONAL_ONLY", "POSITIONAL_OR_KEYWORD"
    order = [name for name, kind, _ in today if kind in positional]
    old_order = [name for name, kind, _ in then if kind in positional]
    for name, _, optional in then:
        if name not in names or (optional and not names[name][1]):
            return False
    added = [name for name, _, _ in today if name not in {old for old, _, _ in then}]
    free = all(names[name][1] or names[name][0].startswith("VAR_") for name in added)
    return free and order[: len(old_order)] == old_order


@pytest.fixture(scope="module")
def today():
    return offered()


@pytest.mark.parametrize("name", sorted(RELEASED["names"]))
def test_a_name_that_was_released_is_there_and_takes_what_it_took(today, name):
    then = RELEASED["names"][name]
    assert name in today
    if then is not None:
        assert takes(today[name], then), (today[name], then)


def test_commands_and_flags_that_were_released_are_there():
    assert set(RELEASED["flags"]) <= set(flags())


def test_settings_that_were_released_are_there():
    assert set(RELEASED["variables"]) <= set(variables())


def test_a_change_of_arguments_is_seen():
    old = [["a", "POSITIONAL_OR_KEYWORD", False], ["b", "KEYWORD_ONLY", True]]
    assert takes(old, old)
    assert takes([*old, ["c", "KEYWORD_ONLY", True]], old)
    assert not takes([*old, ["c", "KEYWORD_ONLY", False]], old)
    assert not takes(old[:1], old)
    assert not takes([["c", "POSITIONAL_OR_KEYWORD", True], *old], old)
