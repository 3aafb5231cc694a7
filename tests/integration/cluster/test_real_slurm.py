"""deploy/slurm.sh on three hosts of a real Slurm. Run by scripts/suites/slurm."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import paid_calls
import pytest
from waiting import eventually

SCRIPT = Path(__file__).resolve().parents[3] / "deploy/slurm.sh"
HOSTS = 1, 2, 3

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(
        "MAP_REDUCE_TEST_APART" not in os.environ, reason="needs scripts/suites/slurm"
    ),
]

CONFIGURATION = """
ClusterName=here
SlurmctldHost={name}(10.77.0.1)
AuthType=auth/none
CredType=cred/none
SlurmUser=root
SlurmdUser=root
StateSaveLocation={folder}
SlurmdSpoolDir={folder}/%n
SlurmctldPidFile={folder}/slurmctld.pid
SlurmdPidFile={folder}/%n.pid
ProctrackType=proctrack/linuxproc
SelectType=select/cons_tres
SelectTypeParameters=CR_CPU_Memory
JobAcctGatherType=jobacct_gather/none
SlurmdParameters=config_overrides
SchedulerParameters=batch_sched_delay=0
PartitionName=all Nodes=ALL Default=YES State=UP
"""

HOST = (
    "NodeName=here{n} NodeHostname={name} NodeAddr=10.77.0.{n} Port=700{n} CPUs=4 RealMemory=4000\n"
)

GRANTED = """
import os, sys
from map_reduce import ServerInterface

def granted(_):
    return os.environ["MR_SLOTS"] + " workers of " + os.environ["MR_WORKER_MEMORY_MB_MAX"]

print(*ServerInterface(quiet=True).map(granted, [1]))
sys.exit(3)
"""


def ask(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=90).stdout.strip()


@pytest.fixture(scope="module", autouse=True)
def _slurm(tmp_path_factory):
    folder, name = tmp_path_factory.mktemp("slurm"), socket.gethostname().partition(".")[0]
    hosts = "".join(HOST.format(n=n, name=name) for n in HOSTS)
    (folder / "slurm.conf").write_text(hosts + CONFIGURATION.format(name=name, folder=folder))
    for n in HOSTS:
        subprocess.run(["ip", "address", "add", f"10.77.0.{n}/24", "dev", "lo"], check=True)
        (folder / f"here{n}").mkdir()
    with pytest.MonkeyPatch.context() as patch, open(folder / "log", "w") as log:
        patch.setenv("SLURM_CONF", str(folder / "slurm.conf"))
        patch.setenv("PATH", os.path.dirname(sys.executable), prepend=os.pathsep)
        commands = [["slurmctld", "-D"], *(["slurmd", "-D", "-N", f"here{n}"] for n in HOSTS)]
        servers = [subprocess.Popen(command, stdout=log, stderr=log) for command in commands]
        try:
            eventually(lambda: ask("sinfo", "--noheader", "--states=idle", "--format=%D") == "3")
            yield
        finally:
            ask("scancel", "--me")
            for server in servers:
                server.terminate()
                server.wait()


@pytest.fixture(autouse=True)
def _folders(tmp_path, monkeypatch):
    (tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(tmp_path / "tmp"))
    monkeypatch.setenv("MR_CACHE_FOLDER", str(tmp_path / "cache"))
    monkeypatch.chdir(tmp_path)


def submit(hosts, *arguments):
    wanted = f"--nodelist=here[{hosts}]", "--cpus-per-task=2", "--mem=2000"
    return ask("sbatch", "--parsable", *wanted, SCRIPT, "python", *arguments)


def await_end(job):
    eventually(lambda: not ask("squeue", "--noheader", f"--job={job}", "--format=%T"))
    return Path(f"slurm-{job}.out").read_text()


def test_hosts_get_what_slurm_grants_and_end_with_the_program(monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", "/dev/null/cache")
    job = submit("1-3", "-c", GRANTED)
    output = await_end(job)
    assert "2 workers of 744\n" in output, output
    assert all(f"node 10.77.0.{n}:" in output for n in HOSTS), output
    assert "the cache ends with this job" in output
    assert "ExitCode=3:0" in ask("scontrol", "show", "job", job)


def reach_time_limit(job):
    ask("scontrol", "update", f"JobId={job}", "EndTime=now+1")


def cancel(job):
    ask("scancel", job)


@pytest.mark.parametrize(
    ("kind", "first_hosts", "end", "next_hosts"),
    [
        ("map", "1-2", reach_time_limit, "3"),
        ("retry", "1", cancel, "2-3"),
        ("pipeline", "1", cancel, "2-3"),
        ("startup", "1-3", cancel, "2-3"),
    ],
)
def test_the_next_job_pays_for_no_answer_twice(tmp_path, kind, first_hosts, end, next_hosts):
    program = paid_calls.__file__, kind, tmp_path
    (tmp_path / "stall").touch()
    job = submit(first_hosts, *program)
    in_flight = 2 if kind == "retry" else paid_calls.CONCURRENCY  # a host has two workers
    eventually(lambda: paid_calls.has_stalled(tmp_path, in_flight))
    end(job)
    ended = await_end(job)
    assert "total" not in ended
    (tmp_path / "stall").unlink()
    output = await_end(submit(next_hosts, *program))
    assert f"total {paid_calls.TOTAL} embedded False" in output, output
    assert paid_calls.list_answers(tmp_path) == paid_calls.ITEMS, ended
    assert "last used" in ask("map-reduce", "cache")
