"""Starting a ring in a Slurm allocation, with fake Slurm commands."""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from map_reduce.client.cluster.findings import Finding

ROOT = Path(__file__).resolve().parents[3]
SCRIPT = ROOT / "deploy/slurm.sh"

pytestmark = [
    pytest.mark.long,
    pytest.mark.skipif(sys.platform != "linux", reason="Slurm is for Linux"),
]

PROGRAM = """
import os, sys, warnings
from map_reduce import ServerInterface
from map_reduce.system.machine import memory_bytes

def granted(n, item):
    warnings.warn("a warning")
    names = "MR_SLOTS", "SLURM_TRES_PER_TASK", "HUB_TOKEN", "MR_CERTS_FOLDER"
    print("granted", memory_bytes() >> 20, *map(os.environ.get, names))
    return [("items", 1)]

with ServerInterface(quiet=True) as server:
    print(server.startup(["a"], granted, lambda key, ones: sum(ones)).result())
    print(server.is_embedded, *map(os.getenv, ("MR_SHARED_CACHE_FOLDER", "SLURM_TRES_PER_TASK")))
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
[ -z "${SLURM_TRES_PER_TASK:-}" ] || export SLURM_CPUS_ON_NODE=1  # as since Slurm 23.11
names=${1#--nodelist=}
while [ "$1" != bash ]; do shift; done
cat >"$0.$$"
for name in ${names//,/ }; do SLURMD_NODENAME=$name "$@" <"$0.$$" & done
wait
"""


def command(folder: Path, name: str, text: str) -> None:
    path = folder / name
    path.write_text(f"#!/usr/bin/env bash\n{text}\n")
    path.chmod(0o755)


@pytest.fixture
def commands(tmp_path: Path) -> Path:
    """A folder for PATH, whose ``python`` and ``map-reduce`` use the test's interpreter."""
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


def test_incorrect_invocation_prints_usage_hint(commands: Path) -> None:
    assert "name a program" in run(commands, SCRIPT).stderr
    result = run(commands, SCRIPT, "python", "program.py")
    assert result.returncode == 2
    assert f"sbatch --nodes=4 {SCRIPT} python program.py" in result.stderr


def test_printed_script_has_same_sbatch_options_as_repository_script(commands: Path) -> None:
    printed = run(commands, commands / "map-reduce", "slurm-script").stdout
    assert printed.startswith("#!/usr/bin/env bash\n")
    options = re.compile("^#SBATCH.*", re.MULTILINE)
    assert options.findall(printed) == options.findall(SCRIPT.read_text(encoding="utf-8")) != []


def test_lost_host_hint_is_specific_to_slurm(monkeypatch: pytest.MonkeyPatch) -> None:
    lost = Finding("nodes", "", "2 of 3 nodes are in the ring")
    assert "map-reduce up" in lost.advice
    monkeypatch.setenv("MAP_REDUCE_ORIGIN", "slurm")
    assert "resubmit it" in lost.advice


@pytest.mark.slow
def test_nodes_use_slurm_allocation_and_exit_with_program(commands: Path) -> None:
    """On the first host, its own name resolves to an address that other hosts cannot reach."""
    command(commands, "scontrol", SCONTROL)
    command(commands, "srun", SRUN)
    command(commands, "ip", 'echo "$3 dev lo src 127.0.0.1 uid 0"')
    granted = {"SLURM_CPUS_ON_NODE": "2", "SLURM_MEM_PER_CPU": "1000"}
    job = {"SLURM_JOB_ID": str(os.getpid()), "SLURM_JOB_NODELIST": "here[1-2]"}
    job |= {"SLURM_TRES_PER_TASK": "cpu=1", "HUB_TOKEN": "made-up", "MR_CACHE_FOLDER": "a b"}
    # Run a copy of the script, as sbatch does.
    copy = shutil.copy(SCRIPT, commands / "slurm_script")
    result = run(commands, copy, "python", "program.py", **granted, **job)
    cache = commands.parent / "a b"
    assert sorted({*result.stdout.splitlines()}) == [
        f"False {cache} cpu=1",
        "granted 2000 2 cpu=1 made-up None",
        "{'items': 1}",
    ], result.stderr
    assert "UserWarning: a warning" in result.stderr
    assert (cache.stat().st_mode & 0o777, os.listdir(cache)) == (0o700, [])
    assert result.returncode == 3
    assert "node 127.0.0.1:" in result.stderr
    assert "node 127.0.0.2:" in result.stderr


SURVEYING_SRUN = """
[[ $* != *run_node* ]] || { echo "nodes: ${*##*run_node*}" >&2; touch "$0.begun"; exit; }
[[ $1 != --nodelist=${DEAD_HOST:-} ]] || exit 1
[[ $1 != --nodelist=${SLOW_HOSTS:-} ]] || sleep 2  # longer than the script's patience
[[ $1 != --nodelist=${STUCK_HOST:-} ]] || until [ -e "$0.begun" ]; do sleep 0.05; done
while [ "$1" != bash ]; do shift; done
"$@"
"""


def choose_addresses(commands: Path, hosts: int, patience_s: int = 20, **environ: str) -> list[str]:
    """Return the address of each node that the script would start. No node is started."""
    names = " ".join(f"127.0.0.{number + 2}" for number in range(hosts))
    command(commands, "scontrol", f'[ "$1" != show ] || printf "%s\\n" {names}')
    command(commands, "srun", SURVEYING_SRUN)
    routes = '[ "$3" != 0.0.0.0 ] && echo "$3 dev eth0 src 127.0.0.2" || echo "local 127.0.0.1"'
    command(commands, "ip", f'[ "$1" = route ] || exit 1; {routes}')
    command(commands, "map-reduce", '[ "$2" != init ] || mkdir "$4"')
    job = {"SLURM_JOB_ID": "1", "SLURM_JOB_NODELIST": "here", "MR_SHARED_CACHE_FOLDER": ""}
    script = (ROOT / "map_reduce/cli/slurm.sh").read_text(encoding="utf-8")
    (commands / "slurm.sh").write_text(script.replace("WAIT_S=20", f"WAIT_S={patience_s}"))
    result = run(commands, "bash", commands / "slurm.sh", "true", **job, **environ)
    return re.findall(r" [\d.]+=([\d.]+)", result.stderr.partition("nodes: ")[2])


@pytest.mark.parametrize(
    ("wanted", "used"),
    [("192.0.2.1", "127.0.0.2"), ("0.0.0.0", "127.0.0.2"), ("127.0.0.9", "127.0.0.9")],
)
def test_single_host_uses_mr_host_only_if_address_is_local(
    commands: Path, wanted: str, used: str
) -> None:
    assert choose_addresses(commands, 1, MR_HOST=wanted) == [used]


def test_slow_hosts_are_awaited_until_a_majority_is_ready(commands: Path) -> None:
    assert len(choose_addresses(commands, 3, 1, SLOW_HOSTS="127.0.0.[34]")) >= 2


@pytest.mark.parametrize("fault", ["DEAD_HOST", "STUCK_HOST"])
def test_unresponsive_host_is_skipped(commands: Path, fault: str) -> None:
    assert choose_addresses(commands, 3, 1, **{fault: "127.0.0.3"}) == ["127.0.0.2", "127.0.0.4"]


def test_all_hosts_are_used_beyond_concurrent_probe_limit(commands: Path) -> None:
    assert len(choose_addresses(commands, 40)) == 40
