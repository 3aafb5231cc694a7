"""A ring in an allocation, with stand-ins for Slurm's commands."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = ROOT / "deploy/slurm.sh"

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="Slurm is for Linux"),
]

PROGRAM = """
import os, sys
from map_reduce import ServerInterface

def granted(n, item):
    return [(os.environ["MR_SLOTS"] + " workers of " + os.environ["MR_WORKER_MEMORY_MB_MAX"], 1)]

with ServerInterface(quiet=True) as server:
    print(server.startup(["a", "b"], granted, lambda key, ones: sum(ones)).result())
    print(server.is_embedded, os.environ["MR_SHARED_CACHE_FOLDER"])
sys.exit(3)
"""

SCONTROL = """
case "$*" in
    "show hostnames here[1-2]") printf 'here1\\nhere2\\n' ;;
    "--oneliner show node here[1-2]")
        echo "NodeName=here1 Arch=x86_64 NodeAddr=127.0.1.1 NodeHostName=here1"
        echo "NodeName=here2 Arch=x86_64 NodeAddr=127.0.0.2 NodeHostName=here2" ;;
esac
"""

SRUN = """
while [ "$1" != bash ]; do shift; done
cat >"$0.stdin"
SLURM_NODEID=0 "$@" <"$0.stdin" &
SLURM_NODEID=1 "$@" <"$0.stdin" && wait $!
"""


def command(folder: Path, name: str, text: str) -> None:
    path = folder / name
    path.write_text(f"#!/usr/bin/env bash\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def commands(tmp_path: Path) -> Path:
    """A folder for PATH, with the interpreter and map-reduce of this test."""
    folder = tmp_path / "bin"
    folder.mkdir()
    command(folder, "python", f'exec "{sys.executable}" "$@"')
    command(folder, "map-reduce", f'exec "{sys.executable}" -m map_reduce "$@"')
    (tmp_path / "program.py").write_text(PROGRAM)
    return folder


def run(
    commands: Path, *arguments: object, timeout_s: float = 110, **environ: str
) -> subprocess.CompletedProcess[str]:
    return subprocess.run(
        [str(argument) for argument in arguments],
        cwd=commands.parent,
        env={
            **os.environ,
            "PATH": f"{commands}{os.pathsep}{os.environ['PATH']}",
            "PYTHONPATH": str(ROOT),
            **environ,
        },
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=timeout_s,
    )


def test_a_wrong_start_is_reported(commands: Path) -> None:
    assert "name a program" in run(commands, SCRIPT).stderr
    result = run(commands, SCRIPT, "python", "program.py")
    assert result.returncode == 2
    assert "sbatch --nodes=4 deploy/slurm.sh python program.py" in result.stderr


def test_hosts_get_what_slurm_grants_and_end_with_the_program(commands: Path) -> None:
    """The first host knows its own name as an address that only it can use."""
    command(commands, "scontrol", SCONTROL)
    command(commands, "srun", SRUN)
    command(commands, "ip", 'echo "$3 dev lo src 127.0.0.1 uid 0"')
    granted = {"SLURM_CPUS_ON_NODE": "2", "SLURM_MEM_PER_CPU": "1000"}
    job = {"SLURM_JOB_ID": str(os.getpid()), "SLURM_JOB_NODELIST": "here[1-2]"}
    result = run(commands, SCRIPT, "python", "program.py", **granted, **job, MR_CACHE_FOLDER="a b")
    cache = commands.parent / "a b"
    assert result.stdout == f"{{'2 workers of 744': 2}}\nFalse {cache}\n", result.stderr
    assert (cache.stat().st_mode & 0o777, os.listdir(cache)) == (0o700, [])
    assert result.returncode == 3
    assert "node 127.0.0.1:" in result.stderr
    assert "node 127.0.0.2:" in result.stderr
