"""Collects the wheels that a host needs: this library, its dependencies, and the user's packages.

Packages that are installed on this machine are repacked as wheels, so neither side needs a package
index for them. pip runs only on this machine: for a requirements file, and for packages whose local
files the hosts cannot run. A release's name is computed by reading the files. Packing them is slow,
so it is deferred until a host is missing that release.
"""

from __future__ import annotations

import hashlib
import io
import sysconfig
import zipfile
import zlib
from collections.abc import Mapping
from importlib.metadata import Distribution
from pathlib import Path
from typing import NamedTuple

from map_reduce._version import PYTHON, VERSION, digest_code
from map_reduce.cli.ssh_setup.agent import KERNEL_SOURCES
from map_reduce.cli.ssh_setup.package_choice import PackageChoice, can_copy, find_dependencies
from map_reduce.cli.ssh_setup.planning import HostPlatform
from map_reduce.cli.ssh_setup.requirements import OWN_NAME, fetch_wheels, installed_versions
from map_reduce.cli.ssh_setup.state import PackageScope

PACKAGE = Path(__file__).parents[2]

PREFIX_FROM_PACKAGES = "../../../"

Contents = dict[str, Path | bytes]
"""The files for a wheel that has not been built yet, by their paths inside the wheel."""


class HostRelease(NamedTuple):
    """The set of packages to install on the hosts of one platform.

    Attributes:
        name: this library's version and code digest, followed by a checksum of all the packages. It
            therefore changes whenever the contents of any package change.
        notes: messages for the user about what is sent, and what differs from this machine.
    """

    name: str
    packages: Mapping[str, Path | Contents]
    installed_bytes: int
    notes: tuple[str, ...]

    def pack(self, folder: Path) -> list[Path]:
        """Return a wheel for each package. Wheels that must be built are written to ``folder``."""
        return [
            source if isinstance(source, Path) else _write_wheel(folder / f"{name}.whl", source)
            for name, source in self.packages.items()
        ]


def build_release(
    platform: HostPlatform, scope: PackageScope, requirements: Path | None, downloads: Path
) -> HostRelease:
    """Collect the packages for a platform. Wheels from pip are cached in ``downloads``.

    Raises:
        HostError: pip cannot get a required package for this platform.
    """
    needed = find_dependencies(platform)
    pins = [f"{n}=={one.version}" for n, one in needed.items() if not can_copy(one, platform)]
    fetched = fetch_wheels(platform, pins, requirements, downloads) if pins or requirements else {}
    choice = PackageChoice(platform, needed, fetched, downloads)
    if scope == "extras":
        choice.add_extras()
    elif scope == "all":
        choice.add_all()
    packages: dict[str, Path | Contents] = {OWN_NAME: _list_library_files()}
    for name, source in {**needed, **choice.chosen, **fetched}.items():
        packages[name] = source if isinstance(source, Path) else _list_package_files(name, source)
    checksum = hashlib.sha256(PYTHON.encode())
    installed_bytes = 0
    for name in sorted(packages):
        entries = _list_checksums(packages[name])
        checksum.update(repr(entries).encode())
        installed_bytes += sum(size for *_, size in entries)
    name = f"{VERSION}-{digest_code()}-{checksum.hexdigest()[:8]}"
    notes = (*choice.notes, *_compare_versions(fetched))
    return HostRelease(name, packages, installed_bytes, notes)


def _list_checksums(source: Path | Contents) -> list[tuple[str, int, int]]:
    """Return the name, the CRC and the size of each file."""
    if isinstance(source, Path):
        with zipfile.ZipFile(source) as archive:
            return sorted((e.filename, e.CRC, e.file_size) for e in archive.infolist())
    entries = []
    for name, content in sorted(source.items()):
        crc = 0
        with open(content, "rb") if isinstance(content, Path) else io.BytesIO(content) as file:
            while chunk := file.read(1 << 20):
                crc = zlib.crc32(chunk, crc)
            entries.append((name, crc, file.tell()))
    return entries


def _compare_versions(wheels: Mapping[str, Path]) -> tuple[str, ...]:
    installed = installed_versions()
    return tuple(
        f"{name} is {version} for the hosts but {installed[name]} on this machine; change the "
        "requirements, or install them here too"
        for name, wheel in sorted(wheels.items())
        if (version := wheel.name.split("-")[1]) != installed.get(name, version)
    )


def _list_package_files(name: str, package: Distribution) -> Contents:
    """Return an installed package's files, including scripts and data outside site-packages."""
    files: Contents = {}
    made_on_host = {f"bin/{entry.name}" for entry in package.entry_points}
    for entry in package.files or ():
        path = Path(str(entry.locate()))
        relative = str(entry).removeprefix(PREFIX_FROM_PACKAGES)
        if path.suffix == ".pyc" or relative.startswith(("../", "/")) or not path.is_file():
            continue
        if relative == str(entry):
            files[relative] = path
        elif relative not in made_on_host:
            is_script = relative[:4] == "bin/"
            files[f"{name}.data/data/{relative}"] = _reset_shebang(path) if is_script else path
    return files


def _reset_shebang(program: Path) -> Path | bytes:
    """Return a script with its Python shebang reset to ``#!python``, as it was in its wheel."""
    with open(program, "rb") as file:
        first = file.readline(4096)
        return b"#!python\n" + file.read() if first[:2] == b"#!" and b"python" in first else program


def _list_library_files() -> Contents:
    """Return the files of the running copy of this library.

    In a clone, these files can be newer than those that pip has recorded.
    """
    own_suffix = sysconfig.get_config_var("EXT_SUFFIX")
    files: Contents = {
        str(path.relative_to(PACKAGE.parent)): path
        for path in PACKAGE.rglob("*")
        if path.is_file()
        and path.suffix != ".pyc"
        # Skip hidden files such as .DS_Store, which the Finder can change at any time.
        and not path.name.startswith(".")
        and (path.suffix != ".so" or path.name.endswith(own_suffix))
    }
    # In a clone, the C sources are next to the package.
    if (PACKAGE.parent / "native" / "kernel.c").exists():
        files |= {f"{KERNEL_SOURCES}/{p.name}": p for p in PACKAGE.parent.glob("native/*.[ch]")}
    stem = f"{OWN_NAME}-{VERSION}"
    texts = {
        "METADATA": f"Metadata-Version: 2.1\nName: map-reduce\nVersion: {VERSION}\n",
        "entry_points.txt": "[console_scripts]\nmap-reduce = map_reduce.cli:main\n",
    }
    return files | {f"{stem}.dist-info/{name}": text.encode() for name, text in texts.items()}


def _write_wheel(wheel: Path, files: Contents) -> Path:
    with zipfile.ZipFile(
        wheel, "w", zipfile.ZIP_DEFLATED, compresslevel=1, strict_timestamps=False
    ) as archive:
        for name, content in files.items():
            if isinstance(content, Path):
                archive.write(content, name)
            else:
                archive.writestr(name, content)
    return wheel
