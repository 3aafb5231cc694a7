"""Checks the contents of the wheel and the source distribution."""

from __future__ import annotations

import os
import runpy
import shutil
import subprocess
import sys
import tarfile
import zipfile
from email import message_from_bytes
from email.message import Message
from pathlib import Path

import pytest

from map_reduce._version import describe_this_build
from map_reduce.cli.ssh_setup.agent import KERNEL_SOURCES

pytestmark = pytest.mark.long

ROOT = Path(__file__).resolve().parents[2]
LEFT_BEHIND = shutil.ignore_patterns(
    *(".git", ".gitignore", ".venv*", ".*_cache", ".hypothesis", "__pycache__", "*.pyc", "*.so"),
    *("*.egg-info", "build", "dist"),
)
OTHERS_DATA = ("benchmarks/data/", "benchmarks/results/")
SIMULATE = """
from map_reduce.testing import simulate

lines = ["a b", "b"]
done = simulate(lines, lambda n, line: [(word, 1) for word in line.split()],
                lambda word, counts: sum(counts), seeds=range(2))
print(done.result)
"""


def build(kind: str, source: Path, target: Path) -> Path:
    """Build a wheel or sdist as ``python -m build`` would without a C compiler.

    Installing the test environment already covers building the C extension.
    """
    code = f"from setuptools.build_meta import build_{kind} as build; build({str(target)!r})"
    done = subprocess.run(
        [sys.executable, "-c", code],
        cwd=source,
        env={**os.environ, "CC": "false"},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stderr
    (archive,) = target.glob("*.whl" if kind == "wheel" else "*.tar.gz")
    return archive


@pytest.fixture(scope="module")
def clone(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A copy of the repository, because building writes files into the source tree."""
    clone = tmp_path_factory.mktemp("clone") / "map-reduce"
    shutil.copytree(ROOT, clone, ignore=LEFT_BEHIND, symlinks=True)
    return clone


@pytest.fixture(scope="module")
def source(clone: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The unpacked source distribution."""
    cloned = {file for file in clone.rglob("*") if file.is_file()}
    folder = tmp_path_factory.mktemp("source")
    archive = build("sdist", clone, folder)
    with tarfile.open(archive) as packed:
        packed.extraction_filter = getattr(tarfile, "data_filter", None)  # since Python 3.11.4
        packed.extractall(folder)
    (unpacked,) = (path for path in folder.iterdir() if path.is_dir())
    absent = sorted(
        name
        for name in (str(file.relative_to(clone)) for file in cloned)
        if not name.startswith(OTHERS_DATA) and not (unpacked / name).exists()
    )
    assert absent == []
    return unpacked


@pytest.fixture(scope="module")
def wheel(source: Path, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """The unpacked wheel, built from the source distribution."""
    folder = tmp_path_factory.mktemp("wheel")
    with zipfile.ZipFile(build("wheel", source, folder)) as packed:
        packed.extractall(folder / "installed")
    return folder / "installed"


@pytest.mark.slow
def test_tests_run_in_a_source_archive(source: Path) -> None:
    """Only the tests that read the most repository files are run, to detect missing files."""
    tests = ("tests/project/test_tidy.py", "tests/simulation/test_simulated_disk.py")
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *tests],
        cwd=source,
        env={**os.environ, "PYTHONPATH": str(source)},
        capture_output=True,
        text=True,
        timeout=110,
    )
    assert done.returncode == 0, done.stdout


@pytest.mark.slow
def test_wheel_contains_exactly_the_required_files(wheel: Path) -> None:
    files = [path.relative_to(wheel) for path in wheel.rglob("*") if path.is_file()]
    (info,) = wheel.glob("*.dist-info")
    assert {path.parts[0] for path in files} == {"map_reduce", info.name}
    page = Path("map_reduce", "client", "dashboard", "page")
    assert {path.name for path in files if path.parent == page} == set(os.listdir(ROOT / page))
    sources = Path(KERNEL_SOURCES)
    assert {*os.listdir(wheel / sources)} == {path.name for path in ROOT.glob("native/*.[ch]")}
    package = {
        path.suffix
        for path in files
        if path.parts[0] == "map_reduce" and path.parent not in (page, sources)
    }
    assert package == {".py", ".sh", ".typed"}
    assert (info / "licenses" / "LICENSE").exists()


def test_wheel_has_same_version_and_digest_as_checkout(wheel: Path) -> None:
    installed = runpy.run_path(str(wheel / "map_reduce/_version.py"))
    assert installed["describe_this_build"]() == describe_this_build()


def test_package_metadata_is_complete(wheel: Path) -> None:
    (info,) = wheel.glob("*.dist-info")
    metadata: Message = message_from_bytes((info / "METADATA").read_bytes())
    for name in ("Name", "Version", "Summary", "Keywords", "Author", "License-Expression"):
        assert metadata[name], name
    assert metadata["Requires-Python"]
    assert metadata["Description-Content-Type"] == "text/markdown"


def test_simulation_works_from_installed_package(wheel: Path, tmp_path: Path) -> None:
    """The repository's ``simulation`` folder is not installed, so the package must not need it."""
    others = [entry for entry in sys.path if entry and not Path(entry).is_relative_to(ROOT)]
    environment = [str(path) for path in map(Path, sys.path) if "site-packages" in path.parts]
    code = f"import sys; sys.path[:] = {[str(wheel), *others, *environment]!r}\n{SIMULATE}"
    done = subprocess.run(
        [sys.executable, "-S", "-c", code], cwd=tmp_path, capture_output=True, text=True, timeout=60
    )
    assert done.stdout == "{'a': 1, 'b': 2}\n", done.stderr
