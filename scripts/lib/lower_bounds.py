"""Print the oldest versions that pyproject.toml admits, in the format of a requirements file.

    python scripts/lib/lower_bounds.py [EXTRA_TO_OMIT...]

The list covers the dependencies and the extras, except for the extras that duplicate a group of
development tools. The script needs the packages that pytest installs.
"""

from __future__ import annotations

import sys
from collections.abc import Collection, Iterator
from pathlib import Path

from packaging.requirements import Requirement
from packaging.specifiers import SpecifierSet

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib

PYPROJECT = Path(__file__).parents[2] / "pyproject.toml"


def list_requirements(omitted_extras: Collection[str]) -> Iterator[Requirement]:
    settings = tomllib.loads(PYPROJECT.read_text(encoding="utf-8"))
    project = settings["project"]
    yield from map(Requirement, project["dependencies"])
    for extra, requirements in project["optional-dependencies"].items():
        if extra not in settings["dependency-groups"] and extra not in omitted_extras:
            yield from map(Requirement, requirements)


def pin_to_lower_bound(requirement: Requirement) -> str:
    """Return the requirement with an exact version. Its extras and its marker stay the same."""
    bounds = [each.version for each in requirement.specifier if each.operator in (">=", "~=")]
    # A package without a version, such as the time zone database, has no bound to test.
    if bounds:
        requirement.specifier = SpecifierSet(f"=={bounds[0]}")
    return str(requirement)


if __name__ == "__main__":
    for requirement in list_requirements(sys.argv[1:]):
        print(pin_to_lower_bound(requirement))
