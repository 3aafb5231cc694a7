"""Checks that the last release's names, arguments, commands, flags and settings still exist.

``last_release.json`` lists that release's public API. To replace it, run this file as a script.

A new public name must be listed in ``NEW_NAMES``, so that no helper becomes public by accident.
"""

import argparse
import dataclasses
import importlib
import inspect
import json
import pkgutil
from pathlib import Path

import pytest

import map_reduce
from map_reduce import errors
from map_reduce.cli.parser import build_parser
from map_reduce.server.configs import ClusterConfig, NodeConfig

RECORD = Path(__file__).with_name("last_release.json")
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
"""Public functions that live in private modules, or are only re-exported."""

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
"""Classes that users receive but never instantiate, so only their attributes are public."""

OTHER_VARIABLES = [
    "MAP_REDUCE_ADDRESS",
    "MAP_REDUCE_CLUSTER_FILE",
    "MAP_REDUCE_COMPILED",
    "MAP_REDUCE_TOKEN_FILE",
    "MAP_REDUCE_TRACEBACK",
]
"""Environment variables that are not settings of nodes."""

NEW_NAMES: set[str] = {
    f"map_reduce.{module}{name}"
    for module in ("", "job.")
    for name in ("Csv.pad_rows", "Csv.skip_last", "Excel.skip_last")
} | {"map_reduce.on_gpu"}
"""The public names that the next release adds on purpose. Empty this when a release is recorded."""

ERROR_HELPERS = """
    ambiguous_input attributes_of blames_no_file did_you_mean escape_controls give_attributes
    is_missing_package made shortened shown slots_of with_article with_type_of
    without_stop_iteration
"""
INTERNAL_NAMES = {
    *(f"map_reduce.errors.{name}" for name in ERROR_HELPERS.split()),
    *(
        f"map_reduce.{handle}.{method}"
        for handle in ("JobHandle", "PipelineHandle", "client.inputs.Dataset")
        for method in ("as_source", "fetch_block", "hold", "let_go")
    ),
    "map_reduce.mrjob.MRStep.calls",
    "map_reduce.mrjob.MRStep.has",
    "map_reduce.mrjob.compat.jobconf_aliases",
    "map_reduce.mrjob.compat.jobconf_to_env",
    "map_reduce.mrjob.protocol.LineProtocol",
    "map_reduce.mrjob.protocol.LineProtocol.read",
    "map_reduce.mrjob.protocol.LineProtocol.write",
    "map_reduce.mrjob.protocol.has_keys",
    "map_reduce.mrjob.protocol.text_of",
    "map_reduce.mrjob.step.JarStep.needs",
    "map_reduce.mrjob.step.MRStep.calls",
    "map_reduce.mrjob.step.MRStep.has",
    "map_reduce.mrjob.step.SparkJarStep.needs",
    "map_reduce.mrjob.step.SparkScriptStep.needs",
    "map_reduce.mrjob.step.SparkStep.needs",
    "map_reduce.mrjob.step.identity_mapper",
    "map_reduce.mrjob.step.identity_reducer",
}
"""Internal helpers that look public. Any release can change them. Do not add any."""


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
        if not name.startswith("_") and name != "add_note":  # Python 3.11 added this method.
            value = inspect.getattr_static(cls, name)
            is_data = isinstance(value, property | int | str) or not callable(value)
            surface[f"{path}.{name}"] = None if is_data else arguments(getattr(cls, name))
    return surface


def public_surface():
    """Return every public name, with its arguments if it is callable."""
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
    return {path: value for path, value in surface.items() if path not in INTERNAL_NAMES}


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
    """Return whether the current signature accepts every call that the old one accepted."""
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


@pytest.fixture
def release():
    return json.loads(RECORD.read_text())


def test_released_names_still_exist(release):
    assert sorted(set(release["names"]) - set(public_surface())) == []


def is_inherited_from_python(path):
    """Whether a name is a standard base class's attribute. Those vary with Python's version."""
    owner_path, _, name = path.rpartition(".")
    owner = pkgutil.resolve_name(owner_path)
    bases = owner.__mro__ if inspect.isclass(owner) else ()
    return any(name in vars(base) for base in bases if not base.__module__.startswith("map_reduce"))


def find_unlisted_names():
    unlisted = public_surface().keys() - NEW_NAMES - json.loads(RECORD.read_text())["names"].keys()
    return sorted(path for path in unlisted if not is_inherited_from_python(path))


def test_every_public_name_is_listed():
    assert find_unlisted_names() == [], (
        "The next release has to keep a public name. Start the name with an underscore, move it "
        "to a private module, or add it to NEW_NAMES if users are meant to use it."
    )


def test_unlisted_function_and_method_are_detected(monkeypatch):
    def helper():
        pass

    helper.__module__ = errors.__name__
    monkeypatch.setattr(errors, "helper", helper, raising=False)
    monkeypatch.setattr(map_reduce.Pipeline, "helper", helper, raising=False)
    assert {"map_reduce.Pipeline.helper", "map_reduce.errors.helper"} <= set(find_unlisted_names())


def test_new_names_exist():
    assert sorted(NEW_NAMES - public_surface().keys()) == []


def test_released_functions_accept_their_released_arguments(release):
    today = public_surface()
    changed = {
        name: {"released": then, "today": today[name]}
        for name, then in release["names"].items()
        if then is not None and name in today and not accepts(today[name] or [], then)
    }
    assert changed == {}


def test_released_commands_and_flags_still_exist(release):
    assert sorted(set(release["flags"]) - set(command_flags())) == []


def test_released_settings_still_exist(release):
    assert sorted(set(release["variables"]) - set(variables())) == []


def test_incompatible_signature_change_is_detected():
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
