"""Collects the wheels that a host needs: this very library, its dependencies, and the user's.

What is installed on this machine is packed again, so neither side needs a package index for it. pip
runs only here: for a requirements file, and for hosts of another platform.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
import tempfile
import zipfile
from collections.abc import Iterator, Mapping, Sequence
from importlib.metadata import Distribution, PackageNotFoundError
from importlib.util import find_spec
from pathlib import Path
from typing import NamedTuple

from map_reduce._version import PYTHON, VERSION
from map_reduce.deployment.agent import describe_platform
from map_reduce.deployment.hosts import HostError
from map_reduce.deployment.planning import HostPlatform
from map_reduce.errors import ConfigError

OWN_NAME = "map_reduce"
PACKAGE = Path(__file__).parents[1]
PIP_S_MAX = 3600.0

NEVER_FROM_AN_INDEX = "map-reduce==0+sent.by.up"
"""A constraint that nothing meets: in an index, the name can be that of a stranger's package."""

_NAME = re.compile(r"[A-Za-z0-9][\w.-]*")
_INCLUDE = re.compile(r"(?:-r|-c|--requirement|--constraint)[\s=]*(\S+)")


class HostRelease(NamedTuple):
    """The wheels for one platform. ``name`` changes whenever their content does."""

    name: str
    wheels: tuple[Path, ...]
    installed_bytes: int


def read_requirements(path: Path, parents: tuple[Path, ...] = ()) -> str:
    """Return the text of a requirements file, and of the files that it includes.

    Raises:
        ConfigError: a file cannot be read, or names this library.
    """
    try:
        text = path.read_text(encoding="utf-8-sig", errors="replace")
    except OSError as error:
        raise ConfigError(
            f"the requirements file {path} cannot be read ({error.strerror}); name another with "
            "--requirements, or none with --requirements ''"
        ) from error
    for line in map(str.strip, text.splitlines()):
        if _normalize(line) == OWN_NAME:
            raise ConfigError(
                f"{path} has the line {line!r}; remove it, because up installs map-reduce itself. "
                "For an extra, name its packages, such as s3fs or pyarrow"
            )
        if (included := _INCLUDE.match(line)) and "://" not in included[1]:
            other = (path.parent / included[1]).resolve()
            if other not in parents:
                text += read_requirements(other, (*parents, other))
    return text


def build_release(
    platform: HostPlatform, requirements: Path | None, folder: Path, downloads: Path
) -> HostRelease:
    """Collect the wheels for a platform in ``folder``. Those of pip are kept in ``downloads``.

    Raises:
        HostError: pip cannot get a package for this platform.
    """
    wheels = {OWN_NAME: _pack_library(folder)}
    foreign = []
    for name, distribution in _find_dependencies().items():
        if _can_copy(distribution, platform):
            wheels[name] = _pack_distribution(distribution, folder / f"{name}.whl")
        else:
            foreign.append(f"{name}=={distribution.version}")
    if foreign or requirements:
        for wheel in _fetch_wheels(platform, foreign, requirements, downloads):
            wheels[_normalize(wheel.name.partition("-")[0])] = wheel
    digest, installed_bytes = hashlib.sha256(PYTHON.encode()), 0
    for name in sorted(wheels):
        with zipfile.ZipFile(wheels[name]) as archive:
            entries = sorted((e.filename, e.CRC, e.file_size) for e in archive.infolist())
        digest.update(repr(entries).encode())
        installed_bytes += sum(size for *_, size in entries)
    return HostRelease(f"{VERSION}-{digest.hexdigest()[:12]}", (*wheels.values(),), installed_bytes)


def _normalize(requirement: str) -> str:
    """Return the name at the start of a requirement, as it is in the name of a wheel."""
    found = _NAME.match(requirement)
    return re.sub(r"[-_.]+", "_", found[0]).lower() if found else ""


def _find_dependencies() -> dict[str, Distribution]:
    """Return the installed packages that this library needs, without those of extras."""
    found: dict[str, Distribution] = {}
    waiting = [OWN_NAME]
    while waiting:
        requirement, _, marker = waiting.pop().partition(";")
        if (name := _normalize(requirement)) in found or re.search(r"\bextra\b", marker):
            continue
        try:
            found[name] = importlib.metadata.distribution(name)
        except PackageNotFoundError:
            if not marker:  # with one, it is for other systems
                raise ConfigError(
                    f"{name} is not installed here, so it cannot be sent; run pip install "
                    "'.[certs]' in the clone of map-reduce"
                ) from None
        else:
            waiting += found[name].requires or ()
    del found[OWN_NAME]
    return found


def _can_copy(distribution: Distribution, platform: HostPlatform) -> bool:
    """Whether its files are known, and run on the platform."""
    tags = re.findall(r"^Tag: \S+-(\S+)", distribution.read_text("WHEEL") or "", re.MULTILINE)
    fitting = {"any", *platform.wheel_tags()}
    return bool(distribution.read_text("RECORD")) and (
        _is_like_this_machine(platform) or any(fitting & {*tag.split(".")} for tag in tags)
    )


def _is_like_this_machine(platform: HostPlatform) -> bool:
    return platform.runs_programs_of(HostPlatform(*describe_platform()))


def _pack_distribution(distribution: Distribution, wheel: Path) -> Path:
    files = {
        str(path): Path(str(path.locate()))
        for path in distribution.files or ()
        if path.parts[0] != ".." and path.suffix != ".pyc"
    }
    return _write_wheel(wheel, files, {})


def _pack_library(folder: Path) -> Path:
    """Pack the code that is running, which in a clone can be newer than what pip has recorded."""
    own_suffix = sysconfig.get_config_var("EXT_SUFFIX")
    files = {
        str(path.relative_to(PACKAGE.parent)): path
        for path in PACKAGE.rglob("*")
        if path.suffix != ".pyc" and (path.suffix != ".so" or path.name.endswith(own_suffix))
    }
    stem = f"{OWN_NAME}-{VERSION}"
    if (PACKAGE.parent / "native" / "kernel.c").exists():  # for hosts that must compile it
        for path in (PACKAGE.parent / "native").glob("*.[ch]"):
            files[f"{stem}.data/data/native/{path.name}"] = path
    texts = {
        "METADATA": f"Metadata-Version: 2.1\nName: map-reduce\nVersion: {VERSION}\n",
        "entry_points.txt": "[console_scripts]\nmap-reduce = map_reduce.cli:main\n",
    }
    texts = {f"{stem}.dist-info/{name}": text for name, text in texts.items()}
    return _write_wheel(folder / f"{OWN_NAME}.whl", files, texts)


def _write_wheel(wheel: Path, files: Mapping[str, Path], texts: Mapping[str, str]) -> Path:
    with zipfile.ZipFile(
        wheel, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False
    ) as archive:
        for name, path in files.items():
            if path.is_file():
                archive.write(path, name)
        for name, text in texts.items():
            archive.writestr(name, text)
    return wheel


def _installed_pins() -> Iterator[str]:
    for distribution in importlib.metadata.distributions():
        name = _normalize(distribution.metadata["Name"] or "")
        if name not in ("", OWN_NAME):
            yield f"{name}=={distribution.version}"


def _fetch_wheels(
    platform: HostPlatform, pins: Sequence[str], requirements: Path | None, downloads: Path
) -> list[Path]:
    """Return wheels, in the versions that this machine has if that is possible.

    The result is kept, so the nodes do not change because an index has.
    """
    installed = sorted(set(_installed_pins()))
    text = read_requirements(requirements) if requirements else ""
    key = hashlib.sha256(repr((PYTHON, sorted(pins), text, installed)).encode()).hexdigest()[:16]
    kept = downloads / "-".join(map(str, (*platform[:2], *platform.glibc))) / key
    if not kept.exists():
        kept.parent.mkdir(parents=True, exist_ok=True)
        arguments = [*pins, *(("--requirement", str(requirements)) if requirements else ())]
        with tempfile.TemporaryDirectory(dir=downloads) as name:
            folder, start = Path(name), requirements.parent if requirements else Path(name)
            try:
                wheels = _run_pip(platform, arguments, installed, folder / "same", start)
            except HostError:  # the file asks for other versions, or the index lacks these
                wheels = _run_pip(platform, arguments, [], folder / "any", start)
            for older in kept.parent.iterdir():
                shutil.rmtree(older)
            os.replace(wheels, kept)
    return sorted(kept.glob("*.whl"))


def _run_pip(
    platform: HostPlatform, arguments: Sequence[str], pins: Sequence[str], wheels: Path, start: Path
) -> Path:
    if find_spec("pip") is None:
        raise HostError("its packages need pip on this machine; run python -m ensurepip here")
    wheels.mkdir()
    constraints = wheels.with_suffix(".txt")
    constraints.write_text("\n".join([NEVER_FROM_AN_INDEX, *pins]), encoding="utf-8")
    if _is_like_this_machine(platform):
        action = ["wheel", f"--wheel-dir={wheels}"]
    else:
        action = ["download", f"--dest={wheels}", "--only-binary=:all:"]
        action += [f"--platform={tag}" for tag in platform.wheel_tags()]
    quiet = ["--quiet", "--no-input", "--disable-pip-version-check"]
    command = [sys.executable, "-m", "pip", *action, *quiet, f"--constraint={constraints}"]
    try:
        done = subprocess.run(
            [*command, *arguments], cwd=start, input=b"", capture_output=True, timeout=PIP_S_MAX
        )
    except subprocess.TimeoutExpired:
        raise HostError(f"pip has not ended in {PIP_S_MAX:g} s; check the package index") from None
    if done.returncode:
        lines = done.stderr.decode(errors="replace").strip().splitlines()
        reason = " ".join([line for line in lines if line.startswith("ERROR")][:2] or lines[-2:])
        raise HostError(
            f"pip on this machine cannot get the packages for {platform.machine} ({reason}); "
            "correct the requirements, or give pip a folder of wheels with PIP_FIND_LINKS"
        )
    return wheels
