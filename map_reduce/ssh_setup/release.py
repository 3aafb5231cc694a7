"""Collects the wheels that a host needs: this very library, its dependencies, and the user's.

What is installed on this machine is packed again, so neither side needs a package index for it. pip
runs only here: for a requirements file, and for hosts of another platform.
"""

from __future__ import annotations

import hashlib
import importlib.metadata
import json
import re
import sysconfig
import zipfile
from collections.abc import Mapping
from importlib.metadata import Distribution, PackageNotFoundError
from pathlib import Path
from typing import NamedTuple
from urllib.parse import unquote

from map_reduce._version import PYTHON, VERSION, digest_code
from map_reduce.errors import ConfigError
from map_reduce.ssh_setup.planning import HostPlatform
from map_reduce.ssh_setup.requirements import (
    OWN_NAME,
    fetch_wheels,
    installed_versions,
    is_like_this_machine,
    normalize_name,
)

PACKAGE = Path(__file__).parents[1]

NODE_EXTRAS = ("parquet", "excel", "zstd", "lz4", "s3", "gs", "http", "hdfs", "metrics", "joblib")
"""The extras that nodes use. The others are for clients, other engines and development."""


class HostRelease(NamedTuple):
    """The wheels for one platform.

    Attributes:
        name: the version, the digest of this library's code, and a checksum of all that is
            installed with it. So it changes whenever the content of the wheels does.
        differences: a sentence for each package that has another version on this machine.
        extras: those of this library that are sent.
        foreign_extras: those that this machine has, but whose files do not run on the platform.
    """

    name: str
    wheels: tuple[Path, ...]
    installed_bytes: int
    differences: tuple[str, ...]
    extras: tuple[str, ...] = ()
    foreign_extras: tuple[str, ...] = ()


def build_release(
    platform: HostPlatform, requirements: Path | None, folder: Path, downloads: Path
) -> HostRelease:
    """Collect the wheels for a platform in ``folder``. Those of pip are kept in ``downloads``.

    Raises:
        HostError: pip cannot get a package for this platform.
    """
    wheels = {OWN_NAME: _pack_library(folder)}
    foreign = []
    needed = _find_dependencies()
    extras, foreign_extras = [], []
    for extra in NODE_EXTRAS:
        if packages := _find_extra(extra):
            if all(_can_copy(package, platform) for package in packages.values()):
                needed |= packages
                extras.append(extra)
            else:
                foreign_extras.append(extra)
    for name, distribution in needed.items():
        if _can_copy(distribution, platform):
            wheels[name] = _pack_distribution(distribution, folder / f"{name}.whl")
        else:
            foreign.append(f"{name}=={distribution.version}")
    fetched = (
        fetch_wheels(platform, foreign, requirements, downloads) if foreign or requirements else {}
    )
    wheels |= fetched
    checksum, installed_bytes = hashlib.sha256(PYTHON.encode()), 0
    for name in sorted(wheels):
        with zipfile.ZipFile(wheels[name]) as archive:
            entries = sorted((e.filename, e.CRC, e.file_size) for e in archive.infolist())
        checksum.update(repr(entries).encode())
        installed_bytes += sum(size for *_, size in entries)
    name = f"{VERSION}-{digest_code()}-{checksum.hexdigest()[:8]}"
    differences = _compare_versions(fetched)
    return HostRelease(
        name, (*wheels.values(),), installed_bytes, differences, (*extras,), (*foreign_extras,)
    )


def _compare_versions(wheels: Mapping[str, Path]) -> tuple[str, ...]:
    installed = installed_versions()
    return tuple(
        f"{name} is {version} for the hosts and {installed[name]} on this machine"
        for name, wheel in sorted(wheels.items())
        if (version := wheel.name.split("-")[1]) != installed.get(name, version)
    )


def _find_dependencies() -> dict[str, Distribution]:
    """Return the installed packages that this library needs, without those of extras."""
    found: dict[str, Distribution] = {}
    waiting = [OWN_NAME]
    while waiting:
        requirement, _, marker = waiting.pop().partition(";")
        if (name := normalize_name(requirement)) in found or re.search(r"\bextra\b", marker):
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


def _find_extra(extra: str) -> dict[str, Distribution]:
    """Return the packages of an extra with all that they need; none if one is not installed."""
    found: dict[str, Distribution] = {}
    waiting = _list_requirements(importlib.metadata.distribution(OWN_NAME), {extra})
    seen = set()
    while waiting:
        if (line := waiting.pop()) in seen:
            continue
        seen.add(line)
        requirement, _, marker = line.partition(";")
        name = normalize_name(requirement)
        try:
            found[name] = importlib.metadata.distribution(name)
        except PackageNotFoundError:
            if not re.search(r"python_|platform|os_name|implementation", marker):
                return {}
        else:
            wanted = re.findall(r"[\w.-]+", "".join(re.findall(r"\[.*?\]", requirement)))
            waiting += _list_requirements(found[name], {"", *wanted})
    return found


def _list_requirements(distribution: Distribution, extras: set[str]) -> list[str]:
    """Return the requirements of these extras; "" stands for those that belong to no extra."""
    return [
        line
        for line in distribution.requires or ()
        if extras.intersection(re.findall(r"""\bextra *== *['"](.+?)['"]""", line) or [""])
    ]


def _can_copy(distribution: Distribution, platform: HostPlatform) -> bool:
    """Whether its files are known, and run on the platform."""
    tags = re.findall(r"^Tag: \S+-(\S+)", distribution.read_text("WHEEL") or "", re.MULTILINE)
    fitting = {"any", *platform.wheel_tags()}
    return bool(distribution.read_text("RECORD")) and (
        is_like_this_machine(platform) or any(fitting & {*tag.split(".")} for tag in tags)
    )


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
    for path in _find_native_sources():  # for hosts that must compile them
        files[f"{stem}.data/data/native/{path.name}"] = path
    texts = {
        "METADATA": f"Metadata-Version: 2.1\nName: map-reduce\nVersion: {VERSION}\n",
        "entry_points.txt": "[console_scripts]\nmap-reduce = map_reduce.cli:main\n",
    }
    texts = {f"{stem}.dist-info/{name}": text for name, text in texts.items()}
    return _write_wheel(folder / f"{OWN_NAME}.whl", files, texts)


def _find_native_sources() -> list[Path]:
    """Look beside the package, and in the clone from which pip has installed it."""
    origin = importlib.metadata.distribution(OWN_NAME).read_text("direct_url.json")
    clones = [PACKAGE.parent]
    if origin and (url := json.loads(origin)["url"]).startswith("file:///"):
        clones.append(Path(unquote(url.removeprefix("file://"))))
    for clone in clones:
        if (clone / "native" / "kernel.c").exists():
            return [*(clone / "native").glob("*.[ch]")]
    return []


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
