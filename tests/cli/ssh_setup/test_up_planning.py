"""Tests how ``up`` plans changes and passes names to ssh, without connecting to a host."""

import os
import subprocess
import sys
import zipfile

import msgspec
import pytest

from map_reduce._version import PYTHON
from map_reduce.cli.ssh_setup import planning
from map_reduce.cli.ssh_setup.agent import StepError, unpack_wheel
from map_reduce.cli.ssh_setup.hosts import SshHost, merge_hosts, parse_host, parse_hosts_file
from map_reduce.cli.ssh_setup.planning import ClosedPort, HostFacts, HostPlatform, NodeSetup
from map_reduce.cli.ssh_setup.requirements import read_requirements
from map_reduce.cli.ssh_setup.ssh import (
    NO_PYTHON_STATUS,
    HostUnreachableError,
    explain_exit,
    ssh_command,
)
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.errors import ConfigError

LINUX = HostPlatform("linux", "x86_64", (2, 28))
SETUP = NodeSetup("new", {})
CURRENT = HostFacts("10.0.0.1", "/home/a", LINUX, 1 << 30, ("new",), "certs", SETUP)


@pytest.mark.parametrize(
    "text", ["", "-v", "a@-v", "a b", "a;b", "$(a)", "`a`", "a'b", "a\n", "a=", "a=-b", "a:22"]
)
def test_unsafe_host_names_are_rejected(text):
    with pytest.raises(ConfigError):
        parse_host(text)


def test_hosts_file_is_parsed_and_merged_with_known_hosts():
    named = parse_hosts_file("al@a  # first\n\nb=fd00::2\nal@a\n")
    known = SshHost("al@a", "10.0.0.1")
    assert merge_hosts([known], named) == [known, SshHost("b", "fd00::2")]
    with pytest.raises(ConfigError, match="al@a has two addresses"):
        merge_hosts([], [known, SshHost("al@a", "10.0.0.2")])


def test_python_path_is_quoted_for_remote_shell(tmp_path):
    python = tmp_path / "it's $(a) `b`; python"
    python.symlink_to(sys.executable)

    def run(path):
        *ssh, remote = ssh_command(Deployment(), SshHost("al@a", python=str(path)))
        assert ssh[-2:] == ["--", "al@a"]
        assert "HostKey" not in " ".join(ssh)
        return subprocess.run(["sh", "-c", remote], input=b"8\nprint(7)", capture_output=True)

    assert run(python).stdout == b"7\n"
    assert run(tmp_path / "missing").returncode == NO_PYTHON_STATUS


def test_python_installed_by_uv_is_found(tmp_path):
    (tmp_path / ".local/bin").mkdir(parents=True)
    (tmp_path / f".local/bin/python{PYTHON}").symlink_to(sys.executable)
    command = ["/bin/sh", "-c", ssh_command(Deployment(), SshHost("a"))[-1]]
    bare = {**os.environ, "PATH": "/nowhere"}
    assert subprocess.check_output(command, input=b"8\nprint(7)", cwd=tmp_path, env=bare) == b"7\n"


@pytest.mark.parametrize(
    ("output", "words", "is_unreachable"),
    [
        ("No route to host\r\nConnection closed by UNKNOWN port 65535", "(No route to host)", True),
        ("Permission denied to guests\nConnection timed out", "that the host is on", True),
        ("al@a: Permission denied (publickey).", "ssh-copy-id a", False),
        ("al@a: Permission denied (keyboard-interactive).", "second factor", False),
        ("Stdio forwarding request failed: Session open refused by peer", "its jump host", True),
        ("Could not resolve hostname a", "correct the name", True),
    ],
)
def test_failure_cause_is_extracted_from_ssh_output(output, words, is_unreachable):
    error = explain_exit(Deployment(), SshHost("a"), 255, output)
    assert words in str(error)
    assert isinstance(error, HostUnreachableError) == is_unreachable


def test_file_name_given_as_host_suggests_hosts_flag():
    assert "--hosts" in str(explain_exit(Deployment(), SshHost(__file__), 255, "Could not resolve"))


@pytest.mark.parametrize(
    ("intact", "in_use", "chosen"),
    [
        ((), "old", "new"),
        (("new",), "new", "new"),
        ((), "new", "new-again"),
        (("new", "new-again"), "new-again", "new-again"),
        ((), "new-again", "new"),
    ],
)
def test_release_in_use_is_never_overwritten(intact, in_use, chosen):
    facts = msgspec.structs.replace(CURRENT, releases=intact, running=NodeSetup(in_use, {}))
    assert planning.choose_release(facts, "new") == chosen


@pytest.mark.parametrize(
    ("facts", "steps"),
    [
        ({}, []),
        ({"running": None}, ["start"]),
        ({"certificates": "old"}, ["copy_certificates"]),
        ({"running": NodeSetup("new", {"MR_SLOTS": "1"})}, ["restart"]),
        ({"running": NodeSetup("old", {}), "releases": ("old",)}, ["install", "restart"]),
    ],
)
def test_host_plan_contains_only_needed_steps(facts, steps):
    plan = planning.plan_host(msgspec.structs.replace(CURRENT, **facts), SETUP, "certs")
    assert [step for step, is_needed in plan._asdict().items() if is_needed] == steps


def test_closed_ports_are_blamed_on_as_few_hosts_as_possible():
    closed = [ClosedPort("c", "a", 9000, "timed out"), ClosedPort("c", "b", 9000, "timed out")]
    assert [*planning.choose_hosts_to_exclude(closed, ())] == ["c"]
    assert [*planning.choose_hosts_to_exclude(closed, {"c"})] == ["a", "b"]


def test_lost_host_is_dropped_only_when_new_host_replaces_it():
    assert planning.choose_replaced_hosts(["a", "b", "c"], ["a", "d"], added=1) == ["b"]
    assert planning.choose_replaced_hosts(["a"], [], added=0) == []


def test_flags_update_running_deployment_unless_restart_is_needed():
    known = Deployment(is_up=True, environment={"A": "1", "B": "2"})
    assert planning.apply_flags(known, {}, ["A=", "C=x=y"]).environment == {"B": "2", "C": "x=y"}
    for changes in ({"port": 9100}, {"python_version": "3.9"}):
        with pytest.raises(ConfigError, match="down first"):
            planning.apply_flags(known, changes, ())
    with pytest.raises(ConfigError, match=r"setting replicas .* down first"):
        planning.apply_flags(known, {}, ["MR_DHT_REPLICATION_SIZE=2"])
    with pytest.raises(ConfigError, match="up sets this"):
        planning.apply_flags(known, {}, ["MR_PORT=1"])


def test_hosts_with_older_glibc_get_their_own_wheels():
    assert LINUX.is_binary_compatible_with(LINUX._replace(glibc=(2, 17)))
    assert not LINUX.is_binary_compatible_with(LINUX._replace(glibc=(2, 36)))
    assert LINUX.wheel_tags()[0] == "manylinux_2_28_x86_64"


def test_requirements_naming_this_library_are_rejected(tmp_path):
    (tmp_path / "first.txt").write_text("numpy\n-r second.txt\n")
    (tmp_path / "second.txt").write_text("-r first.txt\nMap_Reduce[s3]>=0.1\n")
    with pytest.raises(ConfigError, match="up installs map-reduce itself"):
        read_requirements(tmp_path / "first.txt")


def test_wheel_is_installed_with_scripts_and_path_traversal_is_rejected(tmp_path):
    prefix, wheel = tmp_path / "a b", tmp_path / "tool.whl"
    (prefix / "bin").mkdir(parents=True)
    (prefix / "bin" / "python").symlink_to(sys.executable)
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("t-1.data/purelib/tool.py", "def main(): print(7)")
        archive.writestr("t-1.dist-info/entry_points.txt", "[console_scripts]\nt = tool:main")
        archive.writestr("../outside", "")
    with pytest.raises(StepError, match="outside"):
        unpack_wheel(wheel, prefix, prefix / "lib")
    environment = {"PYTHONPATH": str(prefix / "lib")}
    assert subprocess.check_output([prefix / "bin" / "t"], env=environment) == b"7\n"
