"""Every name of this library that an earlier version could write into a pickle still loads."""

import importlib
import pickle
import subprocess
import sys

import pytest

from map_reduce._legacy import FORMER_NAMES

ENTRIES = [(module, name) for module, names in FORMER_NAMES.items() for name in names]


def reference(module: str, name: str) -> bytes:
    """Return a pickle of the object with this name."""
    return pickle.GLOBAL + f"map_reduce.{module}\n{name}\n".encode() + pickle.STOP


@pytest.mark.parametrize(("module", "name"), ENTRIES)
def test_a_former_name_resolves(module, name):
    found = pickle.loads(reference(module, name))
    assert callable(found)
    assert found.__module__ == f"map_reduce.{FORMER_NAMES[module][name][0]}"


@pytest.mark.long
def test_former_names_resolve_after_importing_only_the_pickling_package():
    pickles = [reference(*entry) for entry in ENTRIES]
    code = f"import pickle, map_reduce.pickling\nfor data in {pickles!r}: pickle.loads(data)"
    subprocess.run([sys.executable, "-c", code], check=True)


def test_unknown_names_still_fail_to_resolve():
    with pytest.raises(ModuleNotFoundError):
        importlib.import_module("map_reduce.inputs.other")
    for module in ("workers.telling", "pickling.rebuild"):
        with pytest.raises(AttributeError, match="other"):
            pickle.loads(reference(module, "other"))
