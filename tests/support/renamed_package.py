"""Copies the package, and renames all of its private modules by search and replace."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

from releases import ROOT

from map_reduce.fingerprints.own_names import _PUBLIC_MODULES

_SUFFIX = "_moved"

# Otherwise, an editable installation would supply the original modules under their former names.
_HIDE_INSTALLATION = """
import sys
sys.meta_path[:] = [one for one in sys.meta_path if "__editable__" not in repr(one)]
"""

_DOTTED_PATH = re.compile(r"\bmap_reduce(?:\.\w+)+")
_FROM_IMPORT = re.compile(r"\bfrom (map_reduce[\w.]*) import (\([^)]*\)|[\w, ]+)")


def copy_with_renamed_modules(folder: Path) -> set[str]:
    """Create ``folder/map_reduce``, and return the former names of the renamed modules."""
    package = folder / "map_reduce"
    shutil.copytree(ROOT / "map_reduce", package, ignore=shutil.ignore_patterns("__pycache__"))
    files = [*package.rglob("*.py")]
    paths = {path.parent if path.stem == "__init__" else path for path in files}
    modules = {".".join(path.relative_to(folder).with_suffix("").parts): path for path in paths}
    commands = re.findall(
        r'lazy_command\(\s*"([\w.]+)"', "".join(map(_read, package.glob("cli/*.py")))
    )
    # Programs import the public modules, and the command line finds its commands by short names.
    fixed = [f"map_reduce.{name}." for name in (*_PUBLIC_MODULES, *(f"cli.{c}" for c in commands))]
    renamed = {
        name
        for name, path in modules.items()
        if path.stem != "__main__" and not any(kept.startswith(f"{name}.") for kept in fixed)
    }
    for file in files:
        file.write_text(_rewrite(_read(file), renamed), "utf-8")
    with open(package / "__init__.py", "a", encoding="utf-8") as top:
        top.write(_HIDE_INSTALLATION)
    # Rename each package after its contents.
    for name in sorted(renamed, reverse=True):
        modules[name].rename(modules[name].with_stem(modules[name].stem + _SUFFIX))
    return renamed


def _read(file: Path) -> str:
    return file.read_text("utf-8")


def _rewrite(source: str, renamed: set[str]) -> str:
    def rename_imported(statement: re.Match[str]) -> str:
        def rename(match: re.Match[str]) -> str:
            name, alias = match.groups()
            is_renamed = f"{statement[1]}.{name}" in renamed
            return f"{name}{_SUFFIX} as {alias or name}" if is_renamed else match[0]

        names = re.sub(r"(\w+)(?: as (\w+))?", rename, statement[2])
        return f"from {statement[1]} import {names}"

    def rename_path(match: re.Match[str]) -> str:
        parts = match[0].split(".")
        return ".".join(
            part + _SUFFIX * (".".join(parts[:end]) in renamed) for end, part in enumerate(parts, 1)
        )

    return _DOTTED_PATH.sub(rename_path, _FROM_IMPORT.sub(rename_imported, source))
