"""Recognizes the functions whose call results an earlier release can have got wrong.

The results can have been paid for, so only the user can decide to discard them.
"""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence
from itertools import islice
from typing import Any, NamedTuple

from map_reduce.analysis.bytecode import has_identity_test, inner_code
from map_reduce.execution.files.function_code import FunctionCode
from map_reduce.fingerprints.file_states import is_changed_since, read_state
from map_reduce.fingerprints.walk import Walk
from map_reduce.messages.call_cache import FileRole, FileState
from map_reduce.messages.calls import FileRules
from map_reduce.messages.entry_names import call_results_age, has_old_call_results
from map_reduce.pickling.installed_constants import find_family
from map_reduce.shipping.function_state import list_user_code
from map_reduce.shipping.script import running_commands

MEMBERS_MAX = 256
"""Maximum number of a named container's members that are inspected."""


class Fault(NamedTuple):
    """A reason why old results can be wrong. The user accepts each ``identity`` once."""

    text: str
    identity: tuple[str, ...] = ()


def iter_faults(
    function: Any, names: Sequence[str], rules: FileRules, can_access_files: bool
) -> Iterator[Fault]:
    """Yield the faults of a function's results, which are in the entries ``names``."""
    if any(map(has_old_call_results, names)) and _tests_constant(function):
        yield Fault(
            "it can test a constant of an installed package with `is`. Up to map-reduce 0.10.0, "
            "workers got a copy of the constant, so the test was false"
        )
    stored_at_ns = 1000 * min(map(call_results_age, names))
    changed = [] if rules.has_version else _list_changed_files(function, stored_at_ns)
    unrecorded = "Results of map-reduce 0.11.0 and earlier do not record their files"
    if changed:
        path = os.fsdecode(changed[0].path)
        contents = tuple((state.content or state.stamp).hex() for state in changed)
        yield Fault(f"{path!r} has been written since they were stored. {unrecorded}", contents)
    # With call limits, those releases have already checked the files that an item names.
    if can_access_files and not rules.is_paid:
        yield Fault(
            f"its function can read files. {unrecorded}, so they can be outdated, now or after a "
            "later edit",
            ("files",),
        )


def _tests_constant(function: Any) -> bool:
    codes, values = list_user_code(function)
    has_test = any(has_identity_test(part) for code in codes for part in inner_code(code))
    return has_test and any(find_family(one, with_unhashable=True) for one in _iter_objects(values))


def _list_changed_files(function: Any, since_ns: int) -> list[FileState]:
    """Return the states of the files that a function or its set-ups name, if they are newer."""
    code = FunctionCode(function)
    codes = [code, *(FunctionCode(one.__wrapped__, is_set_up=True) for one in code.set_ups)]
    paths = sorted({path for one in codes for path in one.list_paths()})
    return [read_state(path, FileRole.OTHER) for path in paths if is_changed_since(path, since_ns)]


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
