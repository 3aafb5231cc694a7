"""The import paths that the manual names work, also as a program's first import."""

import os
import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

import pytest
from releases import ROOT

DOCUMENTED_PATHS = {
    "map_reduce": "Files Job Options Pipeline JobHandle ServerInterface maps reducers",
    "map_reduce.cli": "main",
    "map_reduce.client.cluster.findings": "Finding",
    "map_reduce.client.cluster.health": "ClusterHealth",
    "map_reduce.client.cluster.jobs": "JobInfo",
    "map_reduce.client.executors.executor": "ClusterExecutor",
    "map_reduce.client.executors.pool": "ServerPool",
    "map_reduce.client.explain": "JobReport",
    "map_reduce.client.history": "JobRecord LogLine",
    "map_reduce.client.inputs": "Dataset",
    "map_reduce.client.pipeline.estimate": "Estimate StepEstimate",
    "map_reduce.client.progress": "JobProgress StageInfo",
    "map_reduce.client.results.bad_records": "BadRecords",
    "map_reduce.client.server_interface": "ServerInterface",
    "map_reduce.counters": "counting",
    "map_reduce.engines": "Returned",
    "map_reduce.errors": "CallLimitError MapError MapReduceError MapReduceWarning",
    "map_reduce.maps": "fields",
    "map_reduce.mrjob": "MRJob MRStep",
    "map_reduce.reducers": "sum",
    "map_reduce.server.configs": "ClusterConfig NodeConfig",
    "map_reduce.testing": "ChaosCluster run_under_chaos sequential simulate",
    "map_reduce.util.native": "compiled",
}
"""The modules that the manual, the examples or the deployment files name, with some of their names.

``test_compatibility.py`` has the complete public API.
"""


def check_first_import(path: str, folder: Path) -> None:
    """Import the names of ``path`` from ``folder`` in a fresh process."""
    code = f"""
import sys
sys.path.insert(0, {str(folder)!r})
from {path} import {", ".join(DOCUMENTED_PATHS[path].split())}
print(sys.modules[{path!r}].__file__)
"""
    assert subprocess.check_output([sys.executable, "-c", code], text=True).startswith(str(folder))


@pytest.mark.long
@pytest.mark.parametrize("path", DOCUMENTED_PATHS)
def test_documented_path_works_as_first_import(path):
    check_first_import(path, ROOT)


@pytest.fixture(scope="module")
def wheel(tmp_path_factory):
    """A folder with the contents of a wheel that was built without the C extension."""
    source = tmp_path_factory.mktemp("source")
    build_products = shutil.ignore_patterns("__pycache__", "*.so", "*.pyd")
    for name in ("map_reduce", "native"):
        shutil.copytree(ROOT / name, source / name, ignore=build_products)
    for name in ("pyproject.toml", "setup.py", "README.md", "LICENSE"):
        shutil.copy(ROOT / name, source)

    code = "from setuptools.build_meta import build_wheel; build_wheel('dist')"
    environment = {**os.environ, "CC": "false"}
    subprocess.run([sys.executable, "-c", code], cwd=source, env=environment, check=True)

    contents = tmp_path_factory.mktemp("wheel")
    (archive,) = source.glob("dist/*.whl")
    with zipfile.ZipFile(archive) as opened:
        opened.extractall(contents)
    return contents


@pytest.mark.slow
@pytest.mark.parametrize("path", DOCUMENTED_PATHS)
def test_documented_path_works_from_wheel(path, wheel):
    check_first_import(path, wheel)
