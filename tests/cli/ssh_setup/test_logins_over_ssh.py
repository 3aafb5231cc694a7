"""Tests two-factor ssh logins with connection sharing. Run by scripts/suites/ssh.

laptop ──ssh──▶ gate ──ssh──▶ guarded      runs the node; has two-factor login and latency
                     ──ssh──▶ plain        only forwards
                     ──ssh──▶ off
"""

import contextlib
import json
import os
import re
import shlex
import signal
import subprocess
import sys

import pytest
from waiting import eventually

from lib.namespaces import run_tool
from lib.ssh_hosts import (
    FOLDER,
    JUMP_HOST,
    PASSWORD,
    SSH_CONFIG,
    User,
    firewall,
    list_processes,
    machines,
)

pytestmark = [
    pytest.mark.slow,
    pytest.mark.timeout(300),
    pytest.mark.skipif(
        "MAP_REDUCE_TEST_APART" not in os.environ, reason="needs scripts/suites/ssh"
    ),
]

JUMPS = dict.fromkeys(("guarded", "plain", "off"), JUMP_HOST)
WAIT_S = 120

DELAY = """
import os, queue, threading, time

def read():
    while data := os.read(0, 1 << 16):
        pieces.put((time.monotonic() + 0.075, data))
    pieces.put(None)

pieces = queue.SimpleQueue()
threading.Thread(target=read, daemon=True).start()
with open(1, "wb") as output:
    for due_s, data in iter(pieces.get, None):
        threading.Event().wait(due_s - time.monotonic())
        output.write(data)
        output.flush()
"""

JOB = """
import os, sys, threading
from map_reduce import ServerInterface

with ServerInterface(progress=False) as server:
    print("connected", flush=True)
    while sys.argv[1:] and not os.path.exists(sys.argv[1]):
        threading.Event().wait(0.05)
    print(server.is_embedded, server.read(range(10)).map(abs).count())
"""
ON_THE_CLUSTER = "False 10"


class Laptop(User):
    def __init__(self, namespace, folder, hosts):
        super().__init__(namespace, folder)
        self.hosts, self.usual_config = hosts, SSH_CONFIG.read_text()
        self.cluster_file = folder / ".local/state/map-reduce/cluster.json"
        (folder / "job.py").write_text(JOB)
        (folder / "delay.py").write_text(DELAY)
        (folder / "askpass").write_text(f"#!/bin/sh\necho {PASSWORD}\n")
        (folder / "askpass").chmod(0o700)

    def configure(self, text=""):
        """Write the ssh config, with ``text`` before the default settings."""
        delay = f"{sys.executable} -IS {self.folder}/delay.py"
        SSH_CONFIG.write_text(
            f"{text}\nHost guarded\n"
            f" ProxyCommand sh -c '{delay} | ssh -F {SSH_CONFIG} -W %h:%p {JUMP_HOST} | {delay}'\n"
            f"{self.usual_config} ControlMaster auto\n ControlPersist 10m\n"
            f" ControlPath {FOLDER}/master-%n\n"
        )

    def ssh(self, *words):
        """Run ssh as the user would, entering the password if prompted."""
        asking = ("env", f"SSH_ASKPASS={self.folder}/askpass", "SSH_ASKPASS_REQUIRE=force")
        command = self.namespace.command(*asking, "ssh", "-F", str(SSH_CONFIG), *words)
        return subprocess.run(command, stdin=subprocess.DEVNULL, check=False).returncode

    def go_through(self, name):
        content = json.loads(self.cluster_file.read_text())
        content["route"]["hosts"] = [name]
        self.cluster_file.write_text(json.dumps(content))

    def list_leftovers(self):
        """List the processes and sockets that a tunnel could leak in an ssh master."""
        guarded = self.hosts["guarded"].namespace
        processes = list_processes(self.namespace).values()
        listeners = run_tool(*self.namespace.command("ss", "-Hlxt")).splitlines()
        connections = run_tool(*guarded.command("ss", "-Htnp", "dport", "9000")).splitlines()
        return [
            *(line for line in processes if ":900" in line),
            *(line for line in listeners if f"{FOLDER}/master-" not in line),
            *(line for line in connections if "sshd" in line),
        ]

    @contextlib.contextmanager
    def silence_logins(self, name):
        """Freeze a host's existing ssh sessions, as after a network change. New sessions work."""
        processes = list_processes(self.hosts[name].namespace)
        pids = [pid for pid, line in processes.items() if re.match(r"sshd\S*: user-", line)]
        for pid in pids:
            os.kill(pid, signal.SIGSTOP)
        try:
            yield
        finally:
            for pid in pids:
                os.kill(pid, signal.SIGCONT)


@pytest.fixture(scope="module")
def site(tmp_path_factory):
    with machines([JUMP_HOST, *JUMPS], JUMPS) as (namespace, hosts):
        for name in {*hosts} - {"off"}:
            hosts[name].boot(second_factor=name == "guarded")
        with firewall(hosts, namespace.address):
            laptop = Laptop(namespace, tmp_path_factory.mktemp("laptop"), hosts)
            laptop.configure()
            assert laptop.ssh("guarded", "true") == 0
            flags = [f"--ssh-config={SSH_CONFIG}", "--packages=none", "--env=MR_SLOTS=1"]
            assert "1 node is up" in laptop.run("up", "guarded", *flags, "--init=true")
            yield laptop


@pytest.fixture
def laptop(site):
    """A laptop with open ssh sessions to the jump host and to the two-factor host."""
    site.configure()
    site.go_through("guarded")
    assert site.ssh("guarded", "true") == site.ssh(JUMP_HOST, "true") == 0
    return site


def test_scripts_reuse_ssh_control_master_and_leave_it_running(laptop):
    assert ON_THE_CLUSTER in laptop.run_python("job.py")
    with laptop.start("job.py", "never") as script:
        assert "connected\n" in script.stdout
        assert laptop.list_leftovers()
        script.kill()
    eventually(lambda: not laptop.list_leftovers(), WAIT_S)
    assert laptop.ssh("-o", "BatchMode=yes", "guarded", "true") == 0


@pytest.mark.real_time("a script looks for another way for a limited time")
def test_script_prompts_for_second_factor_and_resumes_after_login(laptop, tmp_path):
    with laptop.start("job.py", tmp_path / "go") as script:
        assert "connected\n" in script.stdout
        laptop.ssh("-O", "exit", "guarded")
        (tmp_path / "go").touch()
        assert any("second factor" in line for line in script.stdout)
        assert laptop.ssh("guarded", "true") == 0
        assert ON_THE_CLUSTER in script.stdout.read()


@pytest.mark.real_time("a script looks for another way for a limited time")
def test_unresponsive_control_master_is_bypassed_but_not_killed(laptop, tmp_path):
    laptop.go_through("plain")
    assert laptop.ssh("plain", "true") == 0
    with laptop.start("job.py", tmp_path / "go") as script:
        assert "connected\n" in script.stdout
        with laptop.silence_logins("plain"):
            (tmp_path / "go").touch()
            assert ON_THE_CLUSTER in script.stdout.read()
    assert laptop.ssh("-o", "ProxyCommand=false", "plain", "true") == 0
    laptop.ssh("-O", "exit", "plain")


def test_dead_jump_host_control_master_is_reported_with_exit_command(laptop):
    laptop.go_through("plain")
    laptop.configure("Host plain\n ConnectTimeout 1")
    with laptop.silence_logins(JUMP_HOST):
        output = laptop.run("status", status=1)
        assert "ConnectTimeout of 1 s" in output
        command = shlex.split(re.search(f"end it with (.* -O exit {JUMP_HOST})", output)[1])
        run_tool(*laptop.namespace.command(*command))
        laptop.configure()
        assert ON_THE_CLUSTER in laptop.run_python("job.py")


def test_connect_timeout_in_ssh_config_applies_to_proxy(laptop, tmp_path):
    proxy = f"Host plain\n ProxyCommand sh -c 'sleep 11; exec ssh -F {SSH_CONFIG} -W %h:%p gate'"
    laptop.go_through("plain")
    laptop.configure(f"{proxy}\n ConnectTimeout 60")
    assert ON_THE_CLUSTER in laptop.run_python("job.py")
    laptop.configure(f"{proxy}\n ConnectTimeout 1")
    up = ("up", "plain", f"--ssh-config={SSH_CONFIG}")
    assert "ConnectTimeout of 1 s" in User(laptop.namespace, tmp_path).run(*up, status=1)


def test_up_reports_ssh_errors_despite_quiet_log_level(laptop, tmp_path):
    laptop.configure("Host plain\n LogLevel QUIET\n User nobody-here")
    up = ("up", "plain", "off", f"--ssh-config={SSH_CONFIG}")
    output = User(laptop.namespace, tmp_path).run(*up, status=1)
    assert re.search("plain: .*nobody-here.*Permission denied", output)
    assert re.search("off: .*its jump host", output)
