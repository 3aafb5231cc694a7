"""Reads a requirements file, and runs pip locally to get its wheels for a host's platform."""

from __future__ import annotations

import hashlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Mapping, Sequence
from importlib.util import find_spec
from pathlib import Path

from map_reduce._version import PYTHON, VERSION
from map_reduce.cli.ssh_setup.agent import describe_platform
from map_reduce.cli.ssh_setup.hosts import HostError
from map_reduce.cli.ssh_setup.planning import HostPlatform
from map_reduce.errors import ConfigError

OWN_NAME = "map_reduce"
PIP_S_MAX = 3600.0

PLACEHOLDER_VERSION = f"{VERSION}+sent.by.up"
"""Version of the placeholder wheel that stands in for this library.

No public index has this version. On an index, the library's name might belong to another package.
"""

_NAME = re.compile(r"[A-Za-z0-9][\w.-]*")
_INCLUDE = re.compile(r"(?:-r|-c|--requirement|--constraint)[\s=]*(\S+)")
_LOCAL_PACKAGE = re.compile(
    r"^[ \t]*(?:(?:-e|--editable)[ =]*)?(?:[./]|\w[\w.-]*(?:/|\.whl\b|\.tar\.gz\b)|file:)|@ *file:",
    re.MULTILINE,
)
_PROJECT_AT_URL = re.compile(r"^(?:(?:-e|--editable)[ =]*)?(?:\w[^@]*@ *)?\w[\w+]*://")
_INDEX_OPTION = re.compile(r"-[if]|--(?:(?:extra-)?index-url|find-links|no-index|trusted-host)")
_CONFLICTING_PIN = re.compile(r"\(constraint\) (\S+)")

_PIP_WITH_MARKERS = """
import sys
sys.path[:] = filter(None, sys.path)
import runpy
from pip._vendor.packaging.markers import Marker
evaluate = Marker.evaluate
Marker.evaluate = lambda self, environment=None, *others, **named: evaluate(
    self, dict(environment or (), **%r), *others, **named
)
runpy.run_module("pip", run_name="__main__", alter_sys=True)
"""
"""Script that runs pip with the environment markers of another platform.

pip selects wheels by ``--platform``, but evaluates markers such as ``sys_platform == "linux"`` for
the machine on which it runs, and has no flag to change that.
"""


class PipError(HostError):
    """pip failed to get the packages. ``conflicts`` names the constraints that it blames."""

    def __init__(self, platform: HostPlatform, output: str) -> None:
        lines = output.strip().splitlines()
        errors = [line.removeprefix("ERROR: ") for line in lines if line.startswith("ERROR")]
        super().__init__(
            f"pip on this machine cannot get the packages for {platform.machine} "
            f"({' / '.join(errors[:2] or lines[-2:])}); correct the requirements, or give pip a "
            "folder of wheels with PIP_FIND_LINKS"
        )
        self.conflicts = {*map(normalize_name, _CONFLICTING_PIN.findall(output))}


def normalize_name(requirement: str) -> str:
    """Return a requirement's package name, normalized as in the file name of a wheel."""
    found = _NAME.match(requirement)
    return re.sub(r"[-_.]+", "_", found[0]).lower() if found else ""


def read_requirements(path: Path, parents: tuple[Path, ...] = ()) -> str:
    """Return the contents of a requirements file, and of the files that it includes.

    Raises:
        ConfigError: a file cannot be read, or lists this library.
    """
    try:
        text = path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError as error:
        raise ConfigError(
            f"the requirements file {path} cannot be read ({error.strerror}); pass another with "
            "--requirements, or none with --requirements ''"
        ) from error
    for line in map(str.strip, text.splitlines()):
        if normalize_name(line) == OWN_NAME:
            raise ConfigError(
                f"{path} has the line {line!r}; remove it, because up installs map-reduce itself. "
                "For an extra, list its packages, such as s3fs or pyarrow"
            )
        if (included := _INCLUDE.match(line)) and "://" not in included[1]:
            other = (path.parent / included[1]).resolve()
            if other not in parents:
                text += f"\n{read_requirements(other, (*parents, other))}"
    return text


def installed_packages() -> dict[str, importlib.metadata.Distribution]:
    """Return the packages that are installed in this environment, excluding this library."""
    packages: dict[str, importlib.metadata.Distribution] = {}
    # If a name occurs twice, keep the first package, which is the one that imports find.
    for distribution in importlib.metadata.distributions():
        name = normalize_name(distribution.metadata["Name"] or "")
        if name not in ("", OWN_NAME):
            packages.setdefault(name, distribution)
    return packages


def installed_versions() -> dict[str, str]:
    return {name: package.version for name, package in installed_packages().items()}


def fetch_one_wheel(platform: HostPlatform, name: str, version: str, downloads: Path) -> Path:
    """Download one version of a package without its dependencies, and return the wheel's path.

    The wheel is cached in ``downloads``.

    Raises:
        HostError: pip cannot find such a wheel.
    """
    kept = downloads / f"single-{PYTHON}-{_format_platform_name(platform)}" / name / version
    if not kept.exists():
        kept.parent.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=downloads) as scratch:
            wheels = Path(scratch, "wheels")
            arguments = ["--no-deps", "--retries=1", f"{name}=={version}"]
            try:
                _run_pip(
                    platform,
                    [*_build_download_arguments(wheels, platform), *arguments],
                    Path(scratch),
                )
            except PipError as error:
                raise HostError(
                    f"pip found no wheel of it for {platform.machine}; check the package index, or "
                    "add another version to --requirements"
                ) from error
            _replace_cached_wheels(wheels, kept)
    return next(kept.glob("*.whl"))


def fetch_wheels(
    platform: HostPlatform, pins: Sequence[str], requirements: Path | None, downloads: Path
) -> dict[str, Path]:
    """Download or build wheels, preferring the locally installed versions, and return them by name.

    The wheels are cached in ``downloads``, so that a change in an index does not change the nodes.
    A package in a local folder or file can change at any time, so pip always runs if one is
    required.

    Raises:
        HostError: pip cannot get a package for this platform.
    """
    installed = installed_versions()
    text = read_requirements(requirements) if requirements else ""
    wanted = repr((PYTHON, sorted(pins), text, sorted(installed.items())))
    key = hashlib.sha256(wanted.encode()).hexdigest()[:16]
    kept = downloads / _format_platform_name(platform) / key
    if not kept.exists() or _LOCAL_PACKAGE.search(text):
        kept.parent.mkdir(parents=True, exist_ok=True)
        arguments = [*pins, *(("--requirement", str(requirements)) if requirements else ())]
        with tempfile.TemporaryDirectory(dir=downloads) as scratch:
            start = requirements.parent if requirements else Path(scratch)
            wheels = _resolve(platform, arguments, installed, Path(scratch), start)
            if not is_compatible_with_local_platform(platform):
                _build_projects(platform, text, wheels, start)
            _replace_cached_wheels(wheels, kept)
    found = {normalize_name(path.name.partition("-")[0]): path for path in kept.glob("*.whl")}
    found.pop(OWN_NAME, None)
    return found


def _format_platform_name(platform: HostPlatform) -> str:
    return "-".join(map(str, (*platform[:2], *platform.glibc)))


def _replace_cached_wheels(wheels: Path, kept: Path) -> None:
    for older in kept.parent.iterdir():
        shutil.rmtree(older)
    os.replace(wheels, kept)


def _resolve(
    platform: HostPlatform,
    arguments: Sequence[str],
    preferred: Mapping[str, str],
    scratch: Path,
    start: Path,
) -> Path:
    """Run pip with the ``preferred`` versions as constraints, and return the folder of wheels.

    Constraints are dropped only if pip fails, for example because the requirements file specifies
    another version, or the index does not have the preferred one.
    """
    _write_placeholder(scratch)
    own = f"map-reduce=={PLACEHOLDER_VERSION}"
    arguments = [f"--find-links={scratch}", *arguments]
    while True:
        pins = [f"{name}=={version}" for name, version in preferred.items()]
        wheels = Path(tempfile.mkdtemp(dir=scratch))
        constraints = wheels.with_suffix(".txt")
        constraints.write_text("\n".join([own, *pins]), encoding="utf-8")
        can_build = is_compatible_with_local_platform(platform)
        action = (
            ["wheel", f"--wheel-dir={wheels}"]
            if can_build
            else _build_download_arguments(wheels, platform)
        )
        try:
            _run_pip(platform, [*action, f"--constraint={constraints}", *arguments], start)
        except PipError as error:
            if not preferred:
                raise
            blamed = error.conflicts & {*preferred} or {*preferred}
            preferred = {name: preferred[name] for name in preferred if name not in blamed}
        else:
            return wheels


def _build_projects(platform: HostPlatform, text: str, wheels: Path, start: Path) -> None:
    """Build wheels for the folders, archives and repositories that the requirements list.

    ``pip download`` fetches only their dependencies.

    Raises:
        HostError: a project cannot be built, or contains compiled code.
    """
    joined = text.replace("\\\n", "").splitlines()
    lines = [re.sub(r"(?:^|\s)#.*", "", line).strip() for line in joined]
    projects = [
        line
        for line in lines
        if (_LOCAL_PACKAGE.search(line) or _PROJECT_AT_URL.match(line)) and ".whl" not in line
    ]
    if not projects:
        return
    built = Path(tempfile.mkdtemp(dir=wheels.parent))
    listing = built.with_suffix(".txt")
    listing.write_text("\n".join([*filter(_INDEX_OPTION.match, lines), *projects]), "utf-8")
    _run_pip(platform, ["wheel", "--no-deps", f"--wheel-dir={built}", "-r", str(listing)], start)
    for wheel in built.glob("*.whl"):
        if not wheel.name.endswith("-any.whl"):
            raise HostError(
                f"{wheel.name.partition('-')[0]} has compiled code, which this machine cannot "
                f"build for Linux on {platform.machine}; list a wheel for the hosts in the "
                "requirements"
            )
        os.replace(wheel, wheels / wheel.name)


def _write_placeholder(folder: Path) -> None:
    """Write an empty wheel with this library's name and extras, for packages that depend on it."""
    own = importlib.metadata.distribution(OWN_NAME)
    about = ["Metadata-Version: 2.1", "Name: map-reduce", f"Version: {PLACEHOLDER_VERSION}"]
    about += [f"Provides-Extra: {name}" for name in own.metadata.get_all("Provides-Extra") or ()]
    about += [f"Requires-Dist: {text}" for text in own.requires or () if "extra ==" in text]
    stem = f"{OWN_NAME}-{PLACEHOLDER_VERSION}"
    with zipfile.ZipFile(folder / f"{stem}-py3-none-any.whl", "w") as archive:
        archive.writestr(f"{stem}.dist-info/METADATA", "\n".join(about))
        archive.writestr(f"{stem}.dist-info/WHEEL", "Wheel-Version: 1.0\nTag: py3-none-any\n")


def is_compatible_with_local_platform(platform: HostPlatform) -> bool:
    return platform.is_binary_compatible_with(HostPlatform(*describe_platform()))


def _build_download_arguments(wheels: Path, platform: HostPlatform) -> list[str]:
    tags = [f"--platform={tag}" for tag in platform.wheel_tags()]
    return ["download", f"--dest={wheels}", "--only-binary=:all:", *tags]


def _run_pip(platform: HostPlatform, arguments: Sequence[str], start: Path) -> None:
    if find_spec("pip") is None:
        raise HostError("the packages need pip on this machine; run python -m ensurepip here")
    is_alike = is_compatible_with_local_platform(platform)
    pip = ["-m", "pip"] if is_alike else ["-c", _PIP_WITH_MARKERS % platform.markers()]
    try:
        done = subprocess.run(
            [sys.executable, *pip, *arguments, "--no-input", "--disable-pip-version-check"],
            cwd=start,
            input=b"",
            capture_output=True,
            timeout=PIP_S_MAX,
        )
    except subprocess.TimeoutExpired:
        raise HostError(f"pip did not finish in {PIP_S_MAX:g} s; check the package index") from None
    if done.returncode:
        raise PipError(platform, (done.stdout + done.stderr).decode(errors="replace"))
