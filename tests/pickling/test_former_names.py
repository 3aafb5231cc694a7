"""Every name of this library that an earlier version could write into a pickle still loads."""

import importlib
import pickle
import subprocess
import sys

import pytest

from map_reduce._legacy import FORMER_NAMES

ENTRIES = [(module, name) for module, names in FORMER_NAMES.items() for name in names]

UNMOVED = {
    "counters": "Counter Origin PlainSum counter origin",
    "errors": "_again give_attributes made",
    "job": "Files Job Options Skip",
    "maps": "Fields Matches",
    "mrjob.job": "MRJob",
    "mrjob.step": "MRStep",
    "mrjob.tasks": "StepFunction StepPlan",
    "pickling.arrival": "arrive",
    "pickling.objects": "make_row",
    "pickling.rebuild": """
        FileCopy begin_class fill_alias fill_cell fill_class fill_function fill_main fill_weak
        fill_with_attributes main_namespace make_alias make_cell make_function make_struct
        run_statement
    """,
    "reducers.ready_made": "Left Part Reducer _DistinctPart _Nan _Top _TopPart _Total named",
}
"""Names in stored pickles that need no entry in the table, as long as they stay where they are."""


def reference(module: str, name: str) -> bytes:
    """Return a pickle of the object with this name."""
    return pickle.GLOBAL + f"map_reduce.{module}\n{name}\n".encode() + pickle.STOP


@pytest.mark.parametrize(("module", "name"), ENTRIES)
def test_a_former_name_resolves(module, name):
    found = pickle.loads(reference(module, name))
    assert callable(found)
    assert found.__module__ == f"map_reduce.{FORMER_NAMES[module][name][0]}"


@pytest.mark.parametrize("module", UNMOVED)
def test_names_without_an_entry_are_still_in_their_place(module):
    for name in UNMOVED[module].split():
        assert callable(pickle.loads(reference(module, name)))


def test_former_names_resolve_in_a_process_that_has_only_imported_the_package_for_pickling():
    pickles = [reference(*entry) for entry in ENTRIES]
    code = f"import pickle, map_reduce.pickling\nfor data in {pickles!r}: pickle.loads(data)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_other_names_are_still_missing():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("map_reduce.inputs.other")
    for module in ("workers.telling", "pickling.rebuild"):
        with pytest.raises(AttributeError, match="other"):
            pickle.loads(reference(module, "other"))
