"""Chooses which packages of this machine go to the hosts, and says why others do not.

The library's own dependencies and the requirements file must reach the hosts, or ``up`` fails. All
that is chosen here is optional: it gives way to the file, and is left out if it cannot be sent.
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
    is_like_this_machine,
    normalize_name,
)
from map_reduce.errors import ConfigError

INSTALL_ADVICE = "run pip install '.[certs]' in the clone of map-reduce"

try:
    from packaging.requirements import InvalidRequirement, Requirement
except ImportError as error:
    raise ConfigError(f"map-reduce up needs the package packaging; {INSTALL_ADVICE}") from error

NODE_EXTRAS = ("parquet", "excel", "zstd", "lz4", "s3", "gs", "http", "hdfs", "metrics", "joblib")
"""The extras that nodes use. The others are for clients, other engines and development."""

PIPS_MAX = 4

PackageNeed = tuple[str, Requirement]
"""The name of a package, and one of its requirements."""


def find_dependencies(platform: HostPlatform) -> dict[str, Distribution]:
    """Return the installed packages that this library needs, without those of extras."""
    installed = installed_packages()
    found = {}
    for _, requirement in _trace_needs("", installed, platform.markers()):
        if (name := normalize_name(requirement.name)) in installed:
            found[name] = installed[name]
        elif not requirement.marker:  # with one, it is for other systems
            raise ConfigError(
                f"{name} is not installed here, so it cannot be sent; {INSTALL_ADVICE}"
            )
    return found


def can_copy(package: Distribution, platform: HostPlatform) -> bool:
    """Whether its files are known, and run on the platform."""
    return bool(package.read_text("RECORD")) and (
        is_like_this_machine(platform)
        or bool(_read_tags(package) & {"any", *platform.wheel_tags()})
    )


class PackageChoice:
    """The optional packages for one platform.

    Attributes:
        chosen: by name, an installed package to copy, or a wheel of the same version.
        notes: sentences for the user about what is sent, and what is not.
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
        """Choose each extra that this machine has, with all its packages or with none."""
        sent = []
        for extra in NODE_EXTRAS:
            here = _name_needed(_trace_needs(extra, self._installed, {}))
            if not here or not here <= self._installed.keys():
                continue
            needs = [*_trace_needs(extra, self._installed | self._fetched, self._markers)]
            obstacles = [*self._find_conflicts(needs)]
            if not obstacles:
                wheels, obstacles = self._fetch_missing(needs, f"extra-{extra}")
            if not obstacles:
                names = _name_needed(needs) & self._installed.keys()
                sources, obstacles = self._find_sources(names - self._required)
            if obstacles:
                self.notes.append(f"the extra {extra} is not sent: {obstacles[0]}")
            else:
                self.chosen = {**wheels, **self.chosen, **sources}
                sent.append(extra)
        if sent:
            self.notes.append(f"the nodes get the extras {', '.join(sent)}")

    def add_all(self) -> None:
        """Choose each package that this machine has."""
        names = self._installed.keys() - self._required
        obstacles = []
        for name in sorted(names):
            needs = [(name, need) for need in _read_needs(self._installed[name], "", self._markers)]
            if conflict := next(self._find_conflicts(needs), ""):
                names.remove(name)
                obstacles.append(conflict)
            else:
                here = [*_read_needs(self._installed[name], "", {})]
                wheels, lacks = self._fetch_missing([n for n in needs if n[1] not in here], name)
                self.chosen |= wheels
                self.notes += lacks
        sources, unavailable = self._find_sources(names)
        self.chosen |= sources
        self.notes += [f"not sent: {obstacle}" for obstacle in obstacles + unavailable]
        if Path(sys.prefix, "conda-meta").exists():
            self.notes.append("not sent: conda's non-Python programs and libraries")
        count = len(self._installed.keys() & {*self._required, *self.chosen})
        self.notes.append(
            f"the nodes get {count} of the {len(self._installed)} packages on this machine"
        )

    def _find_conflicts(self, needs: Iterable[PackageNeed]) -> Iterator[str]:
        """Name the needs that the requirements file breaks with a version of its own."""
        for owner, need in needs:
            if (other := self._fetched.get(name := normalize_name(need.name))) is None:
                continue
            is_as_here = name in self._installed and self._installed[name].version == other.version
            if not is_as_here and not need.specifier.contains(other.version, prereleases=True):
                cure = (
                    "change them" if owner == OWN_NAME else f"change them, or add {owner} to them"
                )
                yield (
                    f"{owner} needs {name}{need.specifier}, but the requirements specify "
                    f"{other.version}; {cure}"
                )

    def _fetch_missing(
        self, needs: Iterable[PackageNeed], title: str
    ) -> tuple[dict[str, Path], list[str]]:
        """Return wheels for the needs that only the hosts have, or the reasons why there are none.

        The wheels are kept under this title.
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
            names = sorted(_name_needed(missing))
            return {}, [
                f"{', '.join(owners)} needs {', '.join(names)} on the hosts only, and pip cannot "
                "download that; check the package index, or add a wheel to --requirements"
            ]
        wheels = {name: wheel for name, wheel in found.items() if name not in self._required}
        conflicts = [
            *self._find_conflicts(
                (name, need)
                for name, wheel in wheels.items()
                for need in _read_needs(_open_wheel(wheel), "", self._markers)
            )
        ]
        return ({}, conflicts) if conflicts else (wheels, [])

    def _find_sources(self, names: set[str]) -> tuple[dict[str, Distribution | Path], list[str]]:
        """Return the sources of these packages, and the reason for each one that has none."""
        with ThreadPoolExecutor(PIPS_MAX) as pool:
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
        needs_conda = is_conda and "any" not in _read_tags(package)  # for its shared libraries
        if can_copy(package, self._platform) and not needs_conda:
            return package
        kind = "is from conda" if is_conda else "has no files here that the hosts can use"
        if origin and not is_conda:  # in an index, its name can be a stranger's package
            return f"{title} {kind}, and is not from an index; add a wheel of it to --requirements"
        try:
            return fetch_one_wheel(self._platform, name, package.version, self._downloads)
        except HostError as error:
            return f"{title} {kind}, and {error}"


def _read_needs(
    package: Distribution, extra: str, markers: Mapping[str, str]
) -> Iterator[Requirement]:
    """Yield the requirements that an extra adds; "" stands for the package itself."""

    def applies(need: Requirement, extra: str) -> bool:
        return not need.marker or need.marker.evaluate({**markers, "extra": extra})

    for line in package.requires or ():
        with contextlib.suppress(InvalidRequirement):  # older versions of pip installed such lines
            if applies(need := Requirement(line), extra) and not (extra and applies(need, "")):
                yield need


def _trace_needs(
    extra: str, packages: Mapping[str, Distribution], markers: Mapping[str, str]
) -> Iterator[PackageNeed]:
    """Yield the direct and indirect needs of an extra of this library."""
    packages = {**packages, OWN_NAME: importlib.metadata.distribution(OWN_NAME)}
    parts = [(OWN_NAME, extra)]
    for owner, part in parts:  # the list grows
        for need in _read_needs(packages[owner], part, markers):
            yield owner, need
            if (name := normalize_name(need.name)) in packages:
                parts += sorted({(name, other) for other in ("", *need.extras)} - {*parts})


def _name_needed(needs: Iterable[PackageNeed]) -> set[str]:
    return {normalize_name(need.name) for _, need in needs}


def _read_tags(package: Distribution) -> set[str]:
    lines = re.findall(r"^Tag: \S+-(\S+)", package.read_text("WHEEL") or "", re.MULTILINE)
    return {tag for line in lines for tag in line.split(".")}


def _is_source_folder(package: Distribution) -> bool:
    """Whether it is found in its project's folder, as an older kind of editable package is."""
    folder = Path(str(package.locate_file("")))
    return not package.read_text("RECORD") and folder.name not in ("site-packages", "dist-packages")


def _open_wheel(wheel: Path) -> Distribution:
    (about,) = (path for path in zipfile.Path(wheel).iterdir() if path.name.endswith(".dist-info"))
    return PathDistribution(about)  # type: ignore[arg-type, unused-ignore]
