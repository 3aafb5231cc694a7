"""A ring in an allocation: with stand-ins for Slurm's commands, and with a real Slurm."""

from __future__ import annotations

import os
import shutil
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
    print(server.is_embedded)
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
for SLURM_NODEID in 0 1; do
    export SLURM_NODEID
    "$@" <"$0.stdin" &
done
wait
"""

REAL = r"""
set -euo pipefail
cd "$1"
ip link set lo up
name=$(hostname -s)
cat >slurm.conf <<END
ClusterName=here
SlurmctldHost=$name(10.77.0.1)
AuthType=auth/none
CredType=cred/none
SlurmUser=root
SlurmdUser=root
StateSaveLocation=$1/state
SlurmdSpoolDir=$1/%n
SlurmctldPidFile=$1/slurmctld.pid
SlurmdPidFile=$1/%n.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
JobAcctGatherType=jobacct_gather/none
SlurmdParameters=config_overrides
END
for n in 1 2 3; do
    ip address add 10.77.0.$n/24 dev lo
    mkdir -p state here$n
    echo "NodeName=here$n NodeHostname=$name NodeAddr=10.77.0.$n Port=700$n" \
        "CPUs=4 RealMemory=4000" >>slurm.conf
done
echo "PartitionName=all Nodes=ALL Default=YES State=UP" >>slurm.conf
export SLURM_CONF=$1/slurm.conf
slurmctld -D >slurmctld.log 2>&1 &
for n in 1 2 3; do slurmd -D -N here$n >here$n.log 2>&1 & done
trap 'kill $(jobs -p); wait' EXIT
until [ "$(sinfo --noheader --states=idle --format=%D 2>&1)" = 3 ]; do sleep 0.2; done
sbatch --wait --nodes=3 --cpus-per-task=2 --mem=2000 --output=out "$2" python program.py ||
    echo "status $?"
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
    result = run(commands, SCRIPT, "python", "program.py", **granted, **job)
    assert result.stdout == "{'2 workers of 744': 2}\nFalse\n", result.stderr
    assert result.returncode == 3
    assert "node 127.0.0.1:" in result.stderr
    assert "node 127.0.0.2:" in result.stderr


@pytest.mark.slow
def test_a_real_slurm_runs_it(commands: Path) -> None:
    """In a network of its own, with an address for each host."""
    if not (shutil.which("slurmctld") and shutil.which("slurmd")):
        pytest.skip("Slurm is not installed (Debian: slurmctld, slurmd, slurm-client)")
    alone = ["unshare", *(["--map-root-user"] if os.getuid() else []), "--net"]
    if run(commands, *alone, "true").returncode:
        pytest.skip("this user can't make a network of its own")
    result = run(commands, *alone, "bash", "-c", REAL, "bash", commands.parent, SCRIPT)
    output = (commands.parent / "out").read_text()
    assert "{'2 workers of 744': 2}\nFalse\n" in output, output
    assert "status 3" in result.stdout, result.stderr
    assert all(f"node 10.77.0.{n}:" in output for n in (1, 2, 3)), output
