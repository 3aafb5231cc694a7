"""Checks the structure of ``native/``. A "part" is a C file together with its header."""

import graphlib
import re
from pathlib import Path

NATIVE = Path(__file__).parents[2] / "native"
SOURCES = sorted(NATIVE.glob("*.[ch]"))


def test_c_files_have_no_circular_includes() -> None:
    includes: dict[str, set[str]] = {path.stem: set() for path in SOURCES}
    for path in SOURCES:
        names = re.findall(r'^#include "(\w+)\.h"', path.read_text(encoding="utf-8"), re.MULTILINE)
        includes[path.stem] |= {*names} - {path.stem}
    assert "table_type" in includes["kernel"]
    graphlib.TopologicalSorter(includes).prepare()  # This raises an error if there is a cycle.


def test_native_readme_lists_every_c_file() -> None:
    readme = (NATIVE / "README.md").read_text(encoding="utf-8")
    assert not {path.stem for path in SOURCES if f"`{path.stem}`" not in readme}
