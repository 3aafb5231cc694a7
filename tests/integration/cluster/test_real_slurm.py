"""deploy/slurm.sh on three hosts of a real Slurm. Run by scripts/suites/slurm."""

import os
import socket
import subprocess
import sys
from pathlib import Path

import paid_calls
import pytest
from switches import locate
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
import logging, os, sys, time, warnings
from map_reduce import Options, ServerInterface
from map_reduce.errors import MapReduceError

def granted(_):
    print("granted", *map(os.environ.get, ("MR_SLOTS", "SLURM_CPUS_PER_TASK", "HUB_TOKEN")))
    logging.info("a record")
    warnings.warn("a warning")

def load(size_mb):
    model = [b"x" * (10 << 20) for _ in range(size_mb // 10)]
    time.sleep(2 if size_mb < 1000 else 60)
    return size_mb

logging.basicConfig(level="INFO")
logging.getLogger("map_reduce").setLevel("WARNING")
server = ServerInterface(quiet=True)
list(server.map(granted, [1]))
try:
    for size_mb in (500, 1100):
        print("loaded", *server.map(load, [size_mb], options=Options(workers_per_node=1)))
except MapReduceError as error:
    print(error)
sys.exit(3)
"""

SUM = "import map_reduce; print('total', sum(map_reduce.ServerInterface().map(abs, range(10))))"


def ask(*command):
    return subprocess.run(command, capture_output=True, text=True, timeout=90).stdout.strip()


@pytest.fixture(scope="module", autouse=True)
def servers(tmp_path_factory):
    """The processes of slurmctld, and of the slurmd of each host."""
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
            yield servers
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


def submit(hosts, *arguments, options=()):
    wanted = f"--nodelist=here[{hosts}]", "--cpus-per-task=2", "--mem=2000", *options
    return ask("sbatch", "--parsable", *wanted, SCRIPT, "python", *arguments)


def await_end(job):
    eventually(lambda: not ask("squeue", "--noheader", f"--job={job}", "--format=%T"), seconds=110)
    return Path(f"slurm-{job}.out").read_text()


def test_nodes_use_slurm_allocation_and_exit_with_program(monkeypatch):
    monkeypatch.setenv("MR_CACHE_FOLDER", "/dev/null/cache")
    monkeypatch.setenv("HUB_TOKEN", "made-up")
    monkeypatch.setenv("MR_HOST", "ib0")
    subprocess.run(["ip", "link", "add", "ib0", "up", "type", "veth"], check=True)
    subprocess.run(["ip", "address", "add", "10.78.0.1/24", "dev", "ib0"], check=True)
    job = submit("1", "-c", GRANTED, options=["--exclusive", "--mem=1024"])
    output = await_end(job)
    for expected in (
        *("node 10.78.0.1:", "granted 4 2 made-up\n", "INFO:root:a record\n"),
        *("UserWarning: a warning", "loaded 500\n", "the 1024 MiB", "--mem or --mem-per-cpu"),
    ):
        assert expected in output, output
    assert "the cache ends with this job" in output
    assert "ExitCode=3:0" in ask("scontrol", "show", "job", job)


def test_host_whose_node_cannot_start_is_skipped(monkeypatch):
    monkeypatch.setenv("MR_PORT", "19000")
    with socket.socket() as taken:
        taken.bind(("10.77.0.1", 19000))
        job = submit("1-3", "-c", SUM)
        output = await_end(job)
    assert "only 2 of 3 hosts have started their node" in output, output
    assert "total 45" in output, output
    assert "ExitCode=0:0" in ask("scontrol", "show", "job", job)


def test_host_with_dead_slurmd_is_skipped(servers):
    servers[2].kill()
    servers[2].wait()
    try:
        job = submit("1-3", "-c", SUM)
        output = Path(f"slurm-{job}.out")
        state = "squeue", "--noheader", f"--job={job}", "--format=%T"
        eventually(lambda: ask(*state) in ("COMPLETING", ""), seconds=110)
    finally:  # Slurm cannot finish the job until slurmd is back
        with open("slurmd.log", "w") as log:
            servers[2] = subprocess.Popen(servers[2].args, stdout=log, stderr=log)
    assert "only 2 of 3 hosts have started their node" in output.read_text()
    assert "total 45" in await_end(job)
    assert "ExitCode=0:0" in ask("scontrol", "show", "job", job)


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
def test_resubmitted_slurm_job_repeats_no_completed_call(
    tmp_path, kind, first_hosts, end, next_hosts
):
    program = paid_calls.__file__, kind, tmp_path
    locate(tmp_path, "stall").touch()
    job = submit(first_hosts, *program)
    # Without a concurrency setting, each of the host's two workers makes one call at a time.
    in_flight = 2 if kind == "retry" else paid_calls.CONCURRENCY
    eventually(lambda: paid_calls.has_stalled(tmp_path, in_flight))
    end(job)
    ended = await_end(job)
    assert "total" not in ended
    assert "WARNING" not in ended, ended
    locate(tmp_path, "stall").unlink()
    output = await_end(submit(next_hosts, *program))
    assert f"total {paid_calls.TOTAL} embedded False" in output, output
    assert paid_calls.list_answers(tmp_path) == paid_calls.ITEMS, ended
    assert "last used" in ask("map-reduce", "cache")
