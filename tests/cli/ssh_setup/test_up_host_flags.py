"""Tests per-host interpreters and setup commands, with a shell in place of ssh."""

import contextlib
import json
import os
import shlex
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from map_reduce.cli.ssh_setup.fleet import Fleet
from map_reduce.cli.ssh_setup.hosts import SshHost, merge_hosts, parse_hosts_file
from map_reduce.cli.ssh_setup.state import Deployment
from map_reduce.errors import ConfigError

linux_only = pytest.mark.skipif(sys.platform != "linux", reason="hosts run Linux")

PROFILE = """
echo Welcome; cat >/dev/null
module() { [ "$2" = python ] || { echo "no module $2" >&2; return 1; }; PATH=$HOME/opt:$PATH; }
"""

JOB = """
import os
from map_reduce import ServerInterface
with ServerInterface(quiet=True) as server:
    print(*server.read(["SITE", "API_KEY", "SITE_TOKEN"]).map(os.getenv).collect())
"""


@pytest.fixture
def ssh(tmp_path):
    """A fake ssh command for a host on which ``module load python`` provides ``site-python``."""
    home = tmp_path / "home"
    (home / "opt").mkdir(parents=True)
    (home / "opt" / "site-python").symlink_to(os.path.realpath(sys.executable))
    (home / ".profile").write_text(PROFILE)
    script = 'for last do :; done; cd "$0"; exec env -i HOME="$0" PATH="$PATH" sh -c "$last"'
    return ("sh", "-c", script, str(home))


def find_two_ports():
    """Return the first of two consecutive free ports below the ephemeral range."""
    for port in range(20000 + os.getpid() % 5000 * 2, 32000, 2):
        address = "127.0.0.1"
        with (
            contextlib.suppress(OSError),
            socket.create_server((address, port)),
            socket.create_server((address, port + 1)),
        ):
            return port
    raise AssertionError("no two ports are free")


def log_in(deployment, **flags):
    """Connect to one host, and return the failures."""
    with contextlib.closing(
        Fleet(deployment, [SshHost("a", "127.0.0.1", **flags)], print)
    ) as fleet:
        fleet.connect()
        return fleet.describe_failures()


def test_hosts_file_line_applies_flags_to_its_hosts():
    text = "a b --python ~/py --init='module load x # y' # Bob's\nc#d\n"
    flags = {"python": "~/py", "init": "module load x # y"}
    assert parse_hosts_file(text) == [SshHost("a", **flags), SshHost("b", **flags), SshHost("c")]


@pytest.mark.parametrize(
    "line", ["a --init module load x", "a --init", "a --init 'x", "--python x", "a --port 1"]
)
def test_invalid_hosts_file_line_is_reported_with_line_number(line):
    with pytest.raises(ConfigError, match="line 2 of"):
        parse_hosts_file(f"b\n{line}")


def test_multiline_init_command_is_rejected():
    with pytest.raises(ConfigError, match="one line"):
        SshHost("a").with_flags(init="true\ntrue")


def test_flags_change_only_the_named_hosts():
    a, b = (SshHost(name, f"{name}.lan", "py", "line") for name in "ab")
    merged = merge_hosts([a, b], [SshHost("a"), SshHost("b", init=""), SshHost("c")])
    assert merged == [a, SshHost("b", "b.lan", "py", ""), SshHost("c")]


@linux_only
@pytest.mark.parametrize(
    ("init", "words"),
    [
        ("cat; echo 'it'\\''s'; cd /; module load python", None),
        ("module load snake", "--init line failed (no module snake)"),
        ("exit 255", "--init line failed"),
        ("if (", "--init line failed"),
        ("true", "has no Python"),
    ],
)
def test_init_command_runs_in_login_shell_before_python_lookup(ssh, init, words):
    failures = log_in(Deployment(ssh=ssh), python="site-python", init=init)
    assert words in failures[0] if words else not failures


@linux_only
@pytest.mark.parametrize(
    ("end", "init", "words"),
    [
        ("exec 2>&2; exec sh; module() { false; }", "module load python", None),
        ("sh; exit", "module load python", None),
        ("exec sh", "module load snake", "no module snake"),
        ("sh; exit", "module load snake", "--init line failed"),
        ("command exec sh", "module load python", "the Bash profile"),
    ],
)
def test_init_command_runs_if_profile_starts_another_shell(ssh, end, init, words):
    Path(ssh[-1], ".profile").write_text(f"{PROFILE}{end}\n")
    failures = log_in(Deployment(ssh=ssh), python="site-python", init=init)
    assert words in failures[0] if words else not failures


@linux_only
def test_legacy_global_python_setting_applies_only_where_python_exists(ssh):
    assert not log_in(
        Deployment(
            ssh=(*ssh[:2], ssh[2].replace('"$PATH"', "/bin"), ssh[3]), python="~/opt/site-python"
        )
    )
    assert not log_in(
        Deployment(ssh=ssh, python="/nowhere"),
        init=f"PATH={shlex.quote(os.path.dirname(sys.executable))}",
    )


@linux_only
@pytest.mark.slow
@pytest.mark.timeout(300)
@pytest.mark.real_time("up and down wait a limited time for real nodes")
def test_up_and_down_with_init_command_keep_secret_variable_private(ssh, tmp_path):
    def run(*words, machine="first", status=0):
        environment = {**os.environ, "XDG_STATE_HOME": str(tmp_path / machine), "API_KEY": key}
        environment.pop("MAP_REDUCE_ADDRESS", None)
        done = subprocess.run(
            [sys.executable, *words], env=environment, capture_output=True, text=True
        )
        assert done.returncode == status, done
        return done.stdout + done.stderr

    def up(*words, **expected):
        flags = [f"--ssh={shlex.join(ssh)}", f"--port={port}", "--env=MR_SLOTS=1"]
        return run("-m", "map_reduce", "up", *words, *flags, **expected)

    def node_pid():
        return json.loads(next(tmp_path.rglob("node.json")).read_text())["pid"]

    key = "made-up-key-123"
    line = "module load python; export SITE_TOKEN=t MR_WORKER_VARIABLES=SITE_TOKEN SITE="
    port = find_two_ports()
    try:
        said = up("a=127.0.0.1", "--python=site-python", f"--init={line}north", "--env=API_KEY")
        assert run("-c", JOB) == f"north {key} t\n"

        pid = node_pid()
        refusal = up("a=127.0.0.1", f"--python={sys.executable}", machine="second", status=1)
        assert "a cluster that is already there" in refusal
        assert f"map-reduce use 127.0.0.1:{port} --certs" in refusal
        assert [path.name for path in (tmp_path / "second").rglob("*") if path.is_file()] == [
            "lock"
        ]
        said += up()
        assert node_pid() == pid

        said += up(f"--init={line}south")
        said += up(f"--init={line}west MR_WORKER_FILE_MB_MAX=many", status=1)
        assert "rolling back" in said
        assert run("-c", JOB) == f"south {key} t\n"

        said += up("--init=module load snake", status=1)
        assert key not in said + run("-m", "map_reduce", "status", "--json")
        assert key not in Path(f"/proc/{node_pid()}/cmdline").read_text()
        files = (
            path for path in tmp_path.rglob("*") if path.is_file() and "releases" not in path.parts
        )
        modes = {
            path.name: path.stat().st_mode & 0o777
            for path in files
            if key.encode() in path.read_bytes()
        }
        assert {"deployment.json", "node.json"} <= modes.keys()
        assert "node.log" not in modes
        assert {*modes.values()} == {0o600}
    finally:
        run("-m", "map_reduce", "down", "--delete-data")
