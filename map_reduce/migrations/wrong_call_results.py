"""Recognizes the functions whose call results an earlier release can have got wrong.

The results can have been paid for, so only the user can decide to discard them.
"""

from __future__ import annotations

from collections.abc import Iterator
from itertools import islice
from typing import Any

from map_reduce.analysis.bytecode import has_identity_test, inner_code
from map_reduce.execution.files.function_code import FunctionCode
from map_reduce.fingerprints.walk import Walk
from map_reduce.pickling.installed_constants import find_family
from map_reduce.shipping.function_state import list_user_code
from map_reduce.shipping.script import running_commands

MEMBERS_MAX = 256
"""Maximum number of a named container's members that are inspected."""


def describe_constant_test(function: Any) -> str:
    """Return why a function's results from 0.10.0 or earlier can be wrong, or ""."""
    codes, values = list_user_code(function)
    has_test = any(has_identity_test(part) for code in codes for part in inner_code(code))
    if has_test and any(find_family(one, with_unhashable=True) for one in _iter_objects(values)):
        return (
            "it can test a constant of an installed package with `is`. Up to map-reduce 0.10.0, "
            "workers got a copy of the constant, so the test was false"
        )
    return ""


def describe_unrecorded_files(function: Any) -> str:
    """Return why a function's results from 0.11.0 or earlier can be outdated, or ""."""
    if any(map(_can_read_files, FunctionCode(function).with_set_ups())):
        return (
            "it can read files. Up to map-reduce 0.11.0, results did not record their files, so no "
            "change of one is noticed, now or later"
        )
    return ""


def _can_read_files(code: FunctionCode) -> bool:
    if code.list_readers() or code.list_paths():
        return True
    # A string such as "data" can be the name of a folder by chance.
    return bool(code.list_folders()) and (code.builds_paths() or code.can_read_unobserved())


def describe_missed_state(function: Any) -> str:
    """Return which state of an installed command a function's old calls missed, or "" if none.

    Up to 0.11.0, a cached run sent the state only if the command had reassigned a constant.
    """
    walk = Walk()
    walk.add_roles({"function": function})
    names = walk.words | walk.installed_words
    missed = sorted(
        ".".join(path)
        for command in running_commands()
        if not command.find_constants(names)
        for path in command.find_changes(names)
    )
    if not missed:
        return ""
    return (
        f"your program changes {', '.join(missed)}. Up to map-reduce 0.11.0, workers did not get "
        "that change"
    )


def _iter_objects(values: list[Any]) -> Iterator[Any]:
    """Yield the values, and the members of those that are containers."""
    for value in values:
        yield value
        if type(value) in (dict, frozenset, list, set, tuple):
            yield from islice(value.values() if type(value) is dict else value, MEMBERS_MAX)
