"""What each release offered is still there: names, arguments, commands, flags and settings.

``released_VERSION.json`` lists the public surface of a release, and never changes. To make one, run
this file as a script with that release installed, and remove the helpers of ``map_reduce.mrjob``
that mrjob itself does not have. ``tests/support/releases.py`` names the commits.
"""

import argparse
import dataclasses
import importlib
import inspect
import json
from pathlib import Path

import pytest

import map_reduce
from map_reduce.cli.parser import build_parser
from map_reduce.server.configs import ClusterConfig, NodeConfig

RECORDS = sorted(Path(__file__).parent.glob("released_*.json"))
MODULES = [
    "map_reduce",
    "map_reduce.client.server_interface",
    "map_reduce.errors",
    "map_reduce.job",
    "map_reduce.maps",
    "map_reduce.mrjob",
    "map_reduce.mrjob.compat",
    "map_reduce.mrjob.job",
    "map_reduce.mrjob.parse",
    "map_reduce.mrjob.protocol",
    "map_reduce.mrjob.py2",
    "map_reduce.mrjob.step",
    "map_reduce.mrjob.util",
    "map_reduce.reducers",
    "map_reduce.server.configs",
    "map_reduce.testing",
]
FUNCTIONS = ["map_reduce.counters.counting", "map_reduce.client.server_interface.is_of_an_engine"]
"""Public functions in modules that are not public as a whole, or that only import them."""

RETURNED_CLASSES = [
    "map_reduce.client.cluster.findings.Finding",
    "map_reduce.client.cluster.health.ClusterHealth",
    "map_reduce.client.explain.JobReport",
    "map_reduce.client.history.JobRecord",
    "map_reduce.client.history.LogLine",
    "map_reduce.client.inputs.Dataset",
    "map_reduce.client.progress.JobProgress",
    "map_reduce.client.progress.StageInfo",
    "map_reduce.client.results.bad_records.BadRecords",
    "map_reduce.mrjob.runner.MRJobRunner",
]
"""Classes whose objects users get but never create: only their attributes are public."""

OTHER_VARIABLES = [
    "MAP_REDUCE_ADDRESS",
    "MAP_REDUCE_CLUSTER_FILE",
    "MAP_REDUCE_COMPILED",
    "MAP_REDUCE_TOKEN_FILE",
    "MAP_REDUCE_TRACEBACK",
]
"""Environment variables that are not settings of nodes."""


def arguments(function):
    """Return each argument's name and kind, and whether it is optional; None without a
    signature."""
    try:
        parameters = inspect.signature(function).parameters.values()
    except (TypeError, ValueError):
        return None
    return [[each.name, each.kind.name, each.default is not each.empty] for each in parameters]


def public_names(module):
    names = getattr(module, "__all__", None)
    if names is not None:
        return getattr(module, "_PUBLIC", names)
    return [
        name
        for name, value in vars(module).items()
        if not name.startswith("_") and getattr(value, "__module__", None) == module.__name__
    ]


def attributes(path, cls):
    """Return the public attributes of a class, with the arguments of its methods."""
    fields = getattr(cls, "__dataclass_fields__", ())
    surface = {f"{path}.{name}": None for name in fields if not name.startswith("_")}
    for name in dir(cls):
        if not name.startswith("_") and name != "add_note":  # Python's, since 3.11
            value = inspect.getattr_static(cls, name)
            is_data = isinstance(value, property | int | str) or not callable(value)
            surface[f"{path}.{name}"] = None if is_data else arguments(getattr(cls, name))
    return surface


def public_surface():
    """Return every public name, with the arguments of those that can be called."""
    paths = [
        f"{module}.{name}"
        for module in MODULES
        for name in public_names(importlib.import_module(module))
    ]
    surface = {}
    for path in [*paths, *FUNCTIONS, *RETURNED_CLASSES]:
        module, _, name = path.rpartition(".")
        value = getattr(importlib.import_module(module), name)
        is_ours = str(getattr(value, "__module__", "")).startswith("map_reduce")
        is_called = callable(value) and is_ours and path not in RETURNED_CLASSES
        surface[path] = arguments(value) if is_called else None
        if inspect.isclass(value) and is_ours:
            surface |= attributes(path, value)
    return surface


def command_flags():
    """Return every flag of every command."""
    todo, flags = [("map-reduce", build_parser())], []
    while todo:
        name, parser = todo.pop()
        for action in parser._actions:
            if isinstance(action, argparse._SubParsersAction):
                todo += [(f"{name} {command}", sub) for command, sub in action.choices.items()]
            else:
                flags += [f"{name} {flag}" for flag in action.option_strings or [action.dest]]
    return flags


def variables():
    """Return the environment variables that the package reads."""
    package = Path(map_reduce.__file__).parent
    source = "".join(path.read_text("utf-8") for path in package.rglob("*.py"))
    return [name for name in OTHER_VARIABLES if f'"{name}"' in source] + [
        setting.metadata["variable"]
        for config in (ClusterConfig, NodeConfig)
        for setting in dataclasses.fields(config)
    ]


def accepts(today, then):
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


@pytest.fixture(params=RECORDS, ids=lambda path: path.stem)
def release(request):
    return json.loads(request.param.read_text())


def test_released_names_are_there(release):
    assert sorted(set(release["names"]) - set(public_surface())) == []


def test_released_functions_accept_their_released_arguments(release):
    today = public_surface()
    changed = {
        name: {"released": then, "today": today[name]}
        for name, then in release["names"].items()
        if then is not None and name in today and not accepts(today[name] or [], then)
    }
    assert changed == {}


def test_released_commands_and_flags_are_there(release):
    assert sorted(set(release["flags"]) - set(command_flags())) == []


def test_released_settings_are_there(release):
    assert sorted(set(release["variables"]) - set(variables())) == []


def test_a_change_of_arguments_is_seen():
    old = [["a", "POSITIONAL_OR_KEYWORD", False], ["b", "KEYWORD_ONLY", True]]
    assert accepts(old, old)
    assert accepts([*old, ["c", "KEYWORD_ONLY", True]], old)
    assert not accepts([*old, ["c", "KEYWORD_ONLY", False]], old)
    assert not accepts(old[:1], old)
    assert not accepts([["c", "POSITIONAL_OR_KEYWORD", True], *old], old)


if __name__ == "__main__":
    names = ",\n".join(
        f'"{name}": {json.dumps(each)}' for name, each in sorted(public_surface().items())
    )
    print(f'{{\n"names": {{\n{names}\n}},')
    print(f'"flags": {json.dumps(sorted(command_flags()), indent=0)},')
    print(f'"variables": {json.dumps(sorted(variables()), indent=0)}\n}}')
