"""The names in pickles, cache keys and other stored formats do not change."""

from __future__ import annotations

import importlib
import subprocess
import sys
import types

import pytest
from releases import LAST_RELEASE, Versions
from stored_names import (
    FORMAT,
    KEY,
    MARKS,
    PICKLE,
    PUBLIC,
    Row,
    describe,
    find_definitions,
    index_definitions,
    list_nested_types,
    read_table,
    unpickle_name,
)

from map_reduce.fingerprints import own_names
from map_reduce.migrations import former_names

EXPLANATION = """
Users' caches, data folders and job histories contain these names. After a change, stored data
fails to load, or a cached program repeats its paid calls without any error. If a module has moved,
update its path in migrations/former_names.py. Otherwise, restore the name, the fields and their
order. The header of tests/project/stored_names.txt lists the few safe changes.
"""

PICKLED_NAMES = [row.name for row in read_table() if ":" in row.name]


def test_stored_names_fields_and_attributes_are_unchanged() -> None:
    rows = read_table()
    changes = []
    for row in rows:
        try:
            definitions = find_definitions(row)
        except (ImportError, AttributeError) as error:
            changes.append(f"listed: {row}\n   now: missing ({error})")
            continue
        current = [describe(row, definition) for definition in definitions]
        if row not in current and not (definitions and is_former_name(row, definitions[0], rows)):
            changes.append(f"listed: {row}\n   now: {' or '.join(map(str, current)) or 'missing'}")
    if changes:
        pytest.fail("\n".join(changes) + EXPLANATION, pytrace=False)


def is_former_name(row: Row, definition: object, rows: list[Row]) -> bool:
    """Return whether a row has no members because another row lists those of its definition."""
    if row.members or ":" not in row.name:
        return False
    ending = f":{getattr(definition, '__qualname__', '')}"
    others = (other for other in rows if other.members and other.name.endswith(ending))
    return any(unpickle_name(other.name) is definition for other in others)


def test_types_nested_in_stored_formats_are_listed() -> None:
    formats = {
        cls
        for row in read_table()
        if FORMAT in row.marks
        for cls in find_definitions(row)
        if describe(row, cls) == row
    }
    unlisted = {part for cls in formats for part in list_nested_types(cls)} - formats
    rows = [str(describe(Row(cls.__name__, frozenset({FORMAT}), ()), cls)) for cls in unlisted]
    assert not rows, "add these rows to stored_names.txt:\n" + "\n".join(sorted(rows))


def test_stored_names_table_is_sorted_and_valid() -> None:
    rows = read_table()
    assert [*map(str, rows)] == sorted({*map(str, rows)})
    for row in rows:
        assert row.marks <= set(MARKS), row
        assert (":" in row.name) != row.marks.isdisjoint((PICKLE, PUBLIC)), row


def test_names_in_keys_of_earlier_releases_are_still_defined() -> None:
    # Fragment is a type of the C extension.
    assert own_names._SPELLINGS.keys() - index_definitions().keys() == {"Fragment"}, EXPLANATION


def test_names_in_keys_have_the_same_spelling_in_any_module() -> None:
    spell = own_names.spell_module
    assert spell("map_reduce.anywhere", "StepLabel") == "map_reduce.execution.steps"
    assert spell("map_reduce.anywhere", "Query.read") == "map_reduce.sql.reading"
    assert spell("map_reduce.anywhere", "NewClass") == spell("map_reduce.other") == "map_reduce"
    assert spell("map_reduce.errors", "MapError") == "map_reduce.errors"
    assert spell("map_reduce_jobs.steps", "StepLabel") == "map_reduce_jobs.steps"


def test_pickled_names_in_keys_are_not_served_by_an_alias() -> None:
    """An alias lets old pickles load, but a key contains the definition's own name."""
    for row in read_table():
        if KEY in row.marks and ":" in row.name:
            assert unpickle_name(row.name).__qualname__ == row.name.partition(":")[2]


def test_each_private_module_in_stored_pickles_has_a_current_path() -> None:
    stored = {name.partition(":")[0] for name in PICKLED_NAMES}
    assert former_names.MODULES.keys() == stored - {"counters", "errors", "maps"}
    assert former_names.DEFINITIONS.keys() <= set(PICKLED_NAMES)
    # A former module has no file.
    paths = former_names.MODULES.values()
    moved = [path for path in paths if "__file__" not in vars(importlib.import_module(path))]
    assert not moved, "update these paths in migrations/former_names.py"


def test_names_that_were_never_stored_do_not_resolve() -> None:
    for module in "inputs.other", "transport", "pipeline.plan":
        with pytest.raises(ModuleNotFoundError):
            importlib.import_module(f"map_reduce.{module}")
    for module in "inputs", "workers.telling", "pickling.rebuild":
        with pytest.raises(AttributeError, match="other"):
            unpickle_name(f"{module}:other")


@pytest.mark.long
def test_plain_pickle_imports_the_former_names_only_when_it_meets_one() -> None:
    code = """
import pickle, sys
for name in "util.ordering", "ordering":
    pickle.loads(f"cmap_reduce.{name}\\nRanked\\n.".encode())
    print("map_reduce.migrations" in sys.modules)
"""
    assert subprocess.check_output([sys.executable, "-c", code]).split() == [b"False", b"True"]


@pytest.mark.long
def test_table_has_the_names_under_which_the_last_release_pickles_them(tmp_path) -> None:
    """After a release, a module that had moved before it is stored under its new name too."""
    script = """
import contextlib, functools, importlib, sys
for module, name in (name.split(":") for name in sys.argv[1:]):
    with contextlib.suppress(ImportError, AttributeError):
        module = importlib.import_module(f"map_reduce.{module}")
        found = functools.reduce(getattr, name.split("."), module)
        print(f"{found.__module__}:{found.__qualname__}".removeprefix("map_reduce."))
"""
    released = set(Versions(tmp_path).script(LAST_RELEASE, script, *PICKLED_NAMES).split())
    assert len(released) > 100
    unlisted = sorted(released - set(PICKLED_NAMES))
    assert not unlisted, "add these names to stored_names.txt, and their modules to former_names.py"


def test_inner_functions_of_user_errors_keep_their_names_and_variables():
    """These names are part of a call's cache key if its input item is a caught exception."""
    from map_reduce import errors

    constants = errors._with_both_types.__code__.co_consts
    functions = [code for code in constants if isinstance(code, types.CodeType)]
    names = {
        code.co_name: (code.co_varnames, code.co_freevars)
        for code in functions
        if not code.co_name.startswith("<")
    }
    assert names == {
        "text": (("self",), ("message",)),
        "reduced": (("self",), ("kind", "message", "original")),
    }
