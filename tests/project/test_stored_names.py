"""The names in pickles, cache keys and other stored formats do not change."""

from __future__ import annotations

import types
from pathlib import Path

import pytest
from name_tracer import BYTECODE, KEY, PICKLE
from stored_names import (
    FORMAT,
    MARKS,
    Row,
    describe,
    list_nested_types,
    list_unlisted,
    name_of,
    read_table,
    read_trace,
    resolve,
)

EXPLANATION = """
Users' caches, data folders and job histories contain these names. After a change, a stored job
fails to load, or a cached program repeats its paid calls without any error. Restore the name, the
fields and their order. The header of tests/project/stored_names.txt lists the few safe changes.
"""


def test_stored_names_fields_and_attributes_are_unchanged() -> None:
    changes = []
    for row in read_table():
        try:
            current = str(describe(row))
        except (ImportError, AttributeError) as error:
            current = f"missing ({error})"
        if current != str(row):
            changes.append(f"listed: {row}\n   now: {current}")
    if changes:
        pytest.fail("\n".join(changes) + EXPLANATION, pytrace=False)


def test_types_nested_in_stored_formats_are_listed() -> None:
    formats = {resolve(row.name) for row in read_table() if FORMAT in row.marks}
    unlisted = {part for cls in formats for part in list_nested_types(cls)} - formats
    rows = [str(describe(Row(name_of(cls), frozenset({FORMAT}), ()))) for cls in unlisted]
    assert not rows, "add these rows to stored_names.txt:\n" + "\n".join(sorted(rows))


def test_stored_names_table_is_sorted_and_valid() -> None:
    rows = read_table()
    names = [row.name for row in rows]
    assert names == sorted(set(names))
    assert {mark for row in rows for mark in row.marks} <= set(MARKS)


@pytest.mark.parametrize(
    ("kind", "module", "name", "attributes", "is_reported"),
    [
        (KEY, "workers.per_worker", "PerWorker", "timeout_s", False),
        (KEY, "workers.per_worker", "PerWorker", "timeout_s added", True),
        (PICKLE, "pickling.arrival", "arrive", "", False),
        (KEY, "pickling.arrival", "arrive", "", True),
        (PICKLE, "_legacy", "original_name_of", "", True),
        (PICKLE, "maps", "words.<locals>.<lambda>", "", False),
        (BYTECODE, "maps", "words.<locals>.<lambda>", "", True),
    ],
)
def test_trace_reports_only_names_missing_from_table(
    tmp_path: Path, kind: str, module: str, name: str, attributes: str, is_reported: bool
) -> None:
    log = tmp_path / "names.log"
    log.write_text(f"{kind}\tmap_reduce.{module}\t{name}\t{attributes}\n")
    assert bool(list_unlisted(read_trace(log))) == is_reported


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
