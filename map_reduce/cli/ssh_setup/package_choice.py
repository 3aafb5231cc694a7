"""Chooses which of this machine's packages are sent to the hosts, and explains any omissions.

The library's own dependencies and the packages in the requirements file are mandatory: ``up`` fails
if they cannot be sent. All packages that this module chooses are optional. The requirements file
takes precedence over them, and they are omitted if they cannot be sent.
"""

from __future__ import annotations

import contextlib
import importlib.metadata
import json
import re
import sys
import zipfile
from collections.abc import Iterable, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from importlib.metadata import Distribution, PathDistribution
from pathlib import Path

from map_reduce.cli.ssh_setup.hosts import HostError
from map_reduce.cli.ssh_setup.planning import HostPlatform
from map_reduce.cli.ssh_setup.requirements import (
    OWN_NAME,
    fetch_one_wheel,
    fetch_wheels,
    installed_packages,
    is_compatible_with_local_platform,
    normalize_name,
)
from map_reduce.errors import ConfigError

INSTALL_HINT = "run pip install '.[certs]' in the clone of map-reduce"

try:
    from packaging.requirements import InvalidRequirement, Requirement
except ImportError as error:
    raise ConfigError(f"map-reduce up needs the package packaging; {INSTALL_HINT}") from error

NODE_EXTRAS = (
    *("parquet", "excel", "sql", "zstd", "lz4"),
    *("s3", "gs", "http", "hdfs", "metrics", "joblib"),
)
"""The extras that nodes use. All others are for clients, other engines or development."""

CONCURRENT_PIPS_MAX = 4

PackageRequirement = tuple[str, Requirement]
"""A package's name, paired with one of the package's requirements."""


def find_dependencies(platform: HostPlatform) -> dict[str, Distribution]:
    """Return this library's installed dependencies, excluding those of its extras."""
    installed = installed_packages()
    found = {}
    for _, requirement in _transitive_requirements("", installed, platform.markers()):
        if (name := normalize_name(requirement.name)) in installed:
            found[name] = installed[name]
        elif not requirement.marker:
            # Only unconditional requirements must be installed. The others are for other systems.
            raise ConfigError(f"{name} is not installed here, so it cannot be sent; {INSTALL_HINT}")
    return found


def can_copy(package: Distribution, platform: HostPlatform) -> bool:
    """Return whether an installed package lists its files, and can run on the platform."""
    return bool(package.read_text("RECORD")) and (
        is_compatible_with_local_platform(platform)
        or bool(_read_tags(package) & {"any", *platform.wheel_tags()})
    )


class PackageChoice:
    """Selects the optional packages to send to the hosts of one platform.

    Attributes:
        chosen: for each package name, the installed package to copy, or a wheel of the same
            version.
        notes: messages for the user about which packages are sent and which are not.
    """

    def __init__(
        self,
        platform: HostPlatform,
        dependencies: Iterable[str],
        fetched: Mapping[str, Path],
        downloads: Path,
    ) -> None:
        self.chosen: dict[str, Distribution | Path] = {}
        self.notes: list[str] = []
        self._platform = platform
        self._downloads = downloads
        self._markers = platform.markers()
        self._installed = installed_packages()
        self._fetched = {name: _open_wheel(wheel) for name, wheel in fetched.items()}
        self._required = {OWN_NAME, *dependencies, *fetched}

    def add_extras(self) -> None:
        """Select each extra that is installed here, with either all of its packages or none."""
        sent = []
        for extra in NODE_EXTRAS:
            here = _required_names(_transitive_requirements(extra, self._installed, {}))
            if not here or not here <= self._installed.keys():
                continue
            needs = [
                *_transitive_requirements(extra, self._installed | self._fetched, self._markers)
            ]
            obstacles = [*self._find_conflicts(needs)]
            if not obstacles:
                wheels, obstacles = self._fetch_missing(needs, f"extra-{extra}")
            if not obstacles:
                names = _required_names(needs) & self._installed.keys()
                sources, obstacles = self._find_sources(names - self._required)
            if obstacles:
                self.notes.append(f"the extra {extra} is not sent: {obstacles[0]}")
            else:
                self.chosen = {**wheels, **self.chosen, **sources}
                sent.append(extra)
        if sent:
            self.notes.append(f"sending the extras {', '.join(sent)}")

    def add_all(self) -> None:
        """Select every package that is installed on this machine."""
        names = self._installed.keys() - self._required
        obstacles = []
        for name in sorted(names):
            needs = [
                (name, need)
                for need in _direct_requirements(self._installed[name], "", self._markers)
            ]
            if conflict := next(self._find_conflicts(needs), ""):
                names.remove(name)
                obstacles.append(conflict)
            else:
                here = [*_direct_requirements(self._installed[name], "", {})]
                wheels, errors = self._fetch_missing([n for n in needs if n[1] not in here], name)
                self.chosen |= wheels
                self.notes += errors
        sources, unavailable = self._find_sources(names)
        self.chosen |= sources
        self.notes += [f"not sent: {obstacle}" for obstacle in obstacles + unavailable]
        if Path(sys.prefix, "conda-meta").exists():
            self.notes.append("not sent: conda's non-Python programs and libraries")
        count = len(self._installed.keys() & {*self._required, *self.chosen})
        self.notes.append(f"sending {count} of the {len(self._installed)} packages on this machine")

    def _find_conflicts(self, needs: Iterable[PackageRequirement]) -> Iterator[str]:
        """Yield a message for each requirement that conflicts with the requirements file."""
        for owner, need in needs:
            if (other := self._fetched.get(name := normalize_name(need.name))) is None:
                continue
            is_as_here = name in self._installed and self._installed[name].version == other.version
            if not is_as_here and not need.specifier.contains(other.version, prereleases=True):
                hint = (
                    "change them" if owner == OWN_NAME else f"change them, or add {owner} to them"
                )
                yield (
                    f"{owner} needs {name}{need.specifier}, but the requirements specify "
                    f"{other.version}; {hint}"
                )

    def _fetch_missing(
        self, needs: Iterable[PackageRequirement], title: str
    ) -> tuple[dict[str, Path], list[str]]:
        """Download wheels for requirements that apply only on the hosts.

        Return the wheels, and the reasons if they cannot be used. The wheels are cached in a folder
        named ``title``.
        """
        known = {*self._installed, *self._required}
        missing = [(owner, need) for owner, need in needs if normalize_name(need.name) not in known]
        if not missing:
            return {}, []
        wanted = sorted({str(need).partition(";")[0].strip() for _, need in missing})
        try:
            found = fetch_wheels(self._platform, wanted, None, self._downloads / "needs" / title)
        except HostError:
            owners = sorted({owner for owner, _ in missing})
            names = sorted(_required_names(missing))
            return {}, [
                f"{', '.join(owners)} needs {', '.join(names)} on the hosts only, and pip cannot "
                "download that; check the package index, or add a wheel to --requirements"
            ]
        wheels = {name: wheel for name, wheel in found.items() if name not in self._required}
        conflicts = [
            *self._find_conflicts(
                (name, need)
                for name, wheel in wheels.items()
                for need in _direct_requirements(_open_wheel(wheel), "", self._markers)
            )
        ]
        return ({}, conflicts) if conflicts else (wheels, [])

    def _find_sources(self, names: set[str]) -> tuple[dict[str, Distribution | Path], list[str]]:
        """Return a source for each available package, and a reason for each unavailable one."""
        with ThreadPoolExecutor(CONCURRENT_PIPS_MAX) as pool:
            found = dict(
                zip(sorted(names), pool.map(self._find_source, sorted(names)), strict=True)
            )
        sources = {name: source for name, source in found.items() if not isinstance(source, str)}
        return sources, [reason for reason in found.values() if isinstance(reason, str)]

    def _find_source(self, name: str) -> Distribution | Path | str:
        package = self._installed[name]
        title = f"{name} {package.version}"
        origin = json.loads(package.read_text("direct_url.json") or "{}")
        is_conda = (package.read_text("INSTALLER") or "").strip() == "conda"
        if origin.get("dir_info", {}).get("editable") or _is_source_folder(package):
            return f"{title} is editable; add its folder to --requirements"
        # A compiled conda package depends on conda's shared libraries.
        needs_conda = is_conda and "any" not in _read_tags(package)
        if can_copy(package, self._platform) and not needs_conda:
            return package
        kind = "is from conda" if is_conda else "has no files here that the hosts can use"
        # Do not search the index, where the same name might belong to an unrelated package.
        if origin and not is_conda:
            return f"{title} {kind}, and is not from an index; add a wheel of it to --requirements"
        try:
            return fetch_one_wheel(self._platform, name, package.version, self._downloads)
        except HostError as error:
            return f"{title} {kind}, and {error}"


def _direct_requirements(
    package: Distribution, extra: str, markers: Mapping[str, str]
) -> Iterator[Requirement]:
    """Yield the requirements that an extra adds, or the base requirements if ``extra`` is ""."""

    def applies(need: Requirement, extra: str) -> bool:
        return not need.marker or need.marker.evaluate({**markers, "extra": extra})

    for line in package.requires or ():
        # Older versions of pip installed packages with invalid requirements.
        with contextlib.suppress(InvalidRequirement):
            if applies(need := Requirement(line), extra) and not (extra and applies(need, "")):
                yield need


def _transitive_requirements(
    extra: str, packages: Mapping[str, Distribution], markers: Mapping[str, str]
) -> Iterator[PackageRequirement]:
    """Yield the direct and transitive requirements of one of this library's extras."""
    packages = {**packages, OWN_NAME: importlib.metadata.distribution(OWN_NAME)}
    parts = [(OWN_NAME, extra)]
    # This is a breadth-first search: the loop appends to the list that it iterates over.
    for owner, part in parts:
        for need in _direct_requirements(packages[owner], part, markers):
            yield owner, need
            if (name := normalize_name(need.name)) in packages:
                parts += sorted({(name, other) for other in ("", *need.extras)} - {*parts})


def _required_names(needs: Iterable[PackageRequirement]) -> set[str]:
    return {normalize_name(need.name) for _, need in needs}


def _read_tags(package: Distribution) -> set[str]:
    lines = re.findall(r"^Tag: \S+-(\S+)", package.read_text("WHEEL") or "", re.MULTILINE)
    return {tag for line in lines for tag in line.split(".")}


def _is_source_folder(package: Distribution) -> bool:
    """Return whether a package is imported from its project folder, as in legacy editable mode."""
    folder = Path(str(package.locate_file("")))
    return not package.read_text("RECORD") and folder.name not in ("site-packages", "dist-packages")


def _open_wheel(wheel: Path) -> Distribution:
    (about,) = (path for path in zipfile.Path(wheel).iterdir() if path.name.endswith(".dist-info"))
    return PathDistribution(about)  # type: ignore[arg-type, unused-ignore]
