"""Tests the development scripts, and checks pinned versions against the package metadata."""

from __future__ import annotations

import json
import os
import pwd
import re
import shutil
import socket
import subprocess
import sys
from collections import Counter
from pathlib import Path

import pytest
from waiting import eventually

if sys.version_info >= (3, 11):
    import tomllib
else:
    import tomli as tomllib  # pytest depends on tomli before Python 3.11.

ROOT = Path(__file__).resolve().parents[2]
SCRIPTS = sorted(
    str(path.relative_to(ROOT))
    for path in (ROOT / "scripts").rglob("*")
    if path.is_file() and "lib" not in path.relative_to(ROOT).parts
)
PIN = re.compile(r"^([A-Za-z0-9._-]+)==(\S+)(?: ;.*)?$", re.MULTILINE)


def run(*command: object, **env: str) -> subprocess.CompletedProcess[str]:
    environ = {k: v for k, v in os.environ.items() if k not in ("PYTHON", "VENV", "PYENV_ROOT")}
    return subprocess.run(
        [str(part) for part in command],
        env={**environ, **env},
        stdin=subprocess.DEVNULL,
        capture_output=True,
        text=True,
        timeout=60,
    )


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A partial copy of the repository that can run the scripts, without a virtual environment."""
    clone = tmp_path / "a clone"
    shutil.copytree(ROOT / "scripts", clone / "scripts")
    (clone / "map_reduce").mkdir()
    shutil.copytree(ROOT / "native", clone / "native")
    for name in ("pyproject.toml", "setup.py", "constraints.txt", "requirements-dev.txt"):
        shutil.copy(ROOT / name, clone)
    return clone


def stand_in(folder: Path, name: str, text: str) -> Path:
    folder.mkdir(exist_ok=True)
    path = folder / name
    path.write_text(f"#!/bin/sh\n{text}\n")
    path.chmod(0o755)
    return path


def lib(clone: Path, command: str, **env: str) -> subprocess.CompletedProcess[str]:
    return run("bash", "-c", f'. "{clone}/scripts/lib/common.sh"; {command}', **env)


@pytest.fixture
def prepared(clone: Path) -> Path:
    """Like ``clone``, with a fake ``.venv`` that delegates to the current interpreter."""
    folder = clone / ".venv/bin"
    folder.parent.mkdir()
    stand_in(folder, "python", f'exec "{sys.executable}" "$@"')
    stamp = 'stamp_of "$(environment_version)" >"$VENV/.installed-core"'
    assert lib(clone, stamp).returncode == 0
    return clone


@pytest.mark.parametrize("path", [*SCRIPTS, ".ci/run"])
def test_script_is_executable_and_has_valid_syntax(path: str) -> None:
    assert os.access(ROOT / path, os.X_OK)
    assert run("bash", "-n", ROOT / path).stderr == ""


NOT_ON_A_MAC = {
    r"\b(?:declare|local|typeset) +-\w*[Aglnu]": "declare -A names",
    r"\b(?:mapfile|readarray|coproc|globstar|lastpipe|inherit_errexit)\b|wait -n": "mapfile lines",
    r"\$\{\w+(?:,|\^|@\w|\[-\d|:\d+:-\d)": "${name,,}",
    r"&>>|\|&|;;?&|\{\w+\}[<>]|\[ -v |\$\{?(?:BASHPID|EPOCH)": "run |& tee",
    r"(?:^|[|;&(]) *(?:timeout|nproc|flock|setsid|tac|realpath|(?:sha\d+|md5)sum) ": "timeout 5 a",
    r"\b(?:sed -\w*[irz]|grep -\w*P|stat -c|date -d|readlink -[fem]|head -n -)": "sed -i s/a/b/",
    r"\b(?:sed|grep|cat|head|tail|ls|rm|cp|mv|mkdir|mktemp|sort|cut|xargs) --\w": "rm --force a",
    r"(?:\b(?:sed|grep)\b| -e ').*\\[bBsSwW<>|+?]": r"sed 's/a\b//'",
}
"""Patterns for shell code that needs bash 4 or GNU tools, each with an example."""


@pytest.mark.parametrize("name", ["demo", "test", "check", "docs", "lib/common.sh"])
def test_entry_scripts_need_only_bash_3_and_bsd_tools(name: str) -> None:
    code = re.sub(r"(?m)(?:^|\s)# .*", "", (ROOT / "scripts" / name).read_text(encoding="utf-8"))
    for pattern, example in NOT_ON_A_MAC.items():
        assert re.search(pattern, example)
        assert re.findall(pattern, code, re.MULTILINE) == []


def test_python_install_hint_matches_operating_system(clone: Path) -> None:
    old = stand_in(clone / "bin", "python3", 'printf "old 3.9.6 /usr/bin/python3"')
    for system, advice in [("darwin24", "brew install python"), ("msys", "README.md has the")]:
        assert advice in lib(clone, f"OSTYPE={system}; prepare core", PYTHON=str(old)).stderr


@pytest.mark.parametrize("path", SCRIPTS)
def test_help_prints_the_usage(path: str) -> None:
    result = run(ROOT / path, "--help")
    assert result.returncode == 0
    assert path in result.stdout


def test_ci_lists_its_steps_and_rejects_unknown_steps() -> None:
    lines = run(ROOT / ".ci/run", "--list").stdout.splitlines()
    usual = {line.split()[0] for line in lines if "(with --" not in line}
    full = {line.split()[0] for line in lines if "(with --full)" in line}
    metadata = (ROOT / "pyproject.toml").read_text()
    versions = sorted(f"python-{one}" for one in re.findall(r"Python :: (3\.\d+)", metadata))
    assert {"tests", "containers", "clone", versions[0], versions[-1]} <= full
    assert {"everyday", "guarantees", "word-count", "releases", "check", "docs"} <= usual
    assert {"dask", "ray", "spark", "slow", *versions} <= {line.split()[0] for line in lines}
    assert "slow" not in usual | full
    refused = run(ROOT / ".ci/run", "tests", "nonsense")
    assert refused.returncode == 1
    assert "there is no step nonsense" in refused.stderr


def test_contributing_explains_every_script() -> None:
    text = (ROOT / "CONTRIBUTING.md").read_text(encoding="utf-8")
    assert [path for path in SCRIPTS if f"`{path}`" not in text] == []


@pytest.mark.parametrize(
    "name",
    ["demo", "check", "measure/word_count", "measure/releases", "benchmark", "lock", "wheels"],
)
def test_unknown_argument_is_reported(name: str) -> None:
    result = run(ROOT / "scripts" / name, "--nonsense")
    assert result.returncode == 1
    assert "--nonsense" in result.stderr


def test_unusable_python_is_reported(clone: Path) -> None:
    result = run(clone / "scripts/demo", PYTHON="/nowhere/python3")
    assert result.returncode == 1
    assert "PYTHON=/nowhere/python3 does not run" in result.stderr
    assert not (clone / ".venv").exists()


def test_old_python_is_reported_as_too_old(clone: Path) -> None:
    old = stand_in(clone / "bin", "python3", 'printf "old 3.8.10 /usr/bin/python3"')
    result = run(clone / "scripts/demo", PYTHON=str(old), OSTYPE="linux-gnu")
    assert result.returncode == 1
    assert "Python 3.8.10 is too old" in result.stderr
    assert "apt install python3" in result.stderr


def test_missing_ensurepip_suggests_venv_package(clone: Path) -> None:
    broken = clone / "broken"
    broken.mkdir()
    (broken / "ensurepip.py").write_text("raise ImportError")
    command = f'PYTHONPATH="{broken}" exec "{sys.executable}" "$@"'
    bare = stand_in(clone / "bin", "python3", command)
    result = run(clone / "scripts/demo", PYTHON=str(bare))
    assert result.returncode == 1
    minor = f"{sys.version_info[0]}.{sys.version_info[1]}"
    assert f"python{minor}-venv" in result.stderr
    assert not (clone / ".venv").exists()


def test_broken_python_shim_is_skipped(clone: Path) -> None:
    """Version managers can leave broken shims on PATH."""
    folder = clone / "bin"
    stand_in(folder, "python3", "exit 127")
    stand_in(folder, "python3.15", f'exec "{sys.executable}" "$@"')
    path = f"{folder}{os.pathsep}{os.environ['PATH']}"
    result = lib(clone, 'find_python; echo "$FOUND_VERSION"', PATH=path)
    assert result.stdout.strip() == ".".join(map(str, sys.version_info[:3]))


@pytest.mark.long
def test_prepared_environment_is_reused_until_metadata_changes(prepared: Path) -> None:
    assert lib(prepared, "prepare core").stderr == ""

    with (prepared / "pyproject.toml").open("a") as file:
        file.write("# changed\n")
    assert lib(prepared, "is_prepared core").returncode == 1


@pytest.mark.long
def test_simulator_script_reports_seeds_and_reproduction_command(prepared: Path) -> None:
    command = prepared / "scripts/suites/simulate", "--only", "jobs"
    result = run(*command, 3, 7, PYTHONPATH=str(ROOT))
    assert (result.returncode, result.stderr) == (0, "")
    first, *rest = result.stdout.splitlines()
    assert first.startswith("seeds from 7 on")
    assert rest == ["3 jobs", "no seed failed"]

    result = run(*command, 1, 0, "--mutant", "tell-the-end-at-once", PYTHONPATH=str(ROOT))
    assert result.returncode == 1
    again = "again: python -m simulation.jobs --seed 0 --mutant tell-the-end-at-once"
    assert again in result.stdout


@pytest.mark.parametrize("uv_status", [0, 1])
def test_uv_uses_pip_sources_and_pip_is_the_fallback(clone: Path, uv_status: int) -> None:
    settings = clone / "settings"
    settings.write_text(
        ":env:.index-url='file:///chosen'\n"
        "global.index-url='file:///overridden'\n"
        "global.find-links='\\n/a\\n/b'\n"
        "install.no-index='false'\n"
    )
    tools, environment = clone / ".venv-state/uv", clone / ".venv"
    tools.mkdir(parents=True)
    environment.mkdir()
    stand_in(tools / "bin", "python", f'cat "{settings}"')
    stand_in(tools / "bin", "uv", f'echo "$*" >"{clone}/uv-call"; exit {uv_status}')
    stand_in(environment / "bin", "python", f'echo "$*" >"{clone}/pip-call"')

    assert lib(clone, "install_package requirements-dev.txt tools --group test").returncode == 0
    uv_call = (clone / "uv-call").read_text()
    sources = re.findall(r"--\S+=\S+|--no-index", uv_call)
    assert sources == ["--index-url=file:///chosen", "--find-links=/a", "--find-links=/b"]
    assert "--constraint requirements-dev.txt" in uv_call
    if uv_status:
        assert "requirements-dev.txt --group test" in (clone / "pip-call").read_text()
    else:
        assert not (clone / "pip-call").exists()


@pytest.mark.long
def test_venv_not_created_by_scripts_is_not_deleted(clone: Path) -> None:
    precious = clone / ".venv/precious.txt"
    precious.parent.mkdir()
    precious.write_text("mine")
    result = run(clone / "scripts/demo", PYTHON=sys.executable)
    assert result.returncode == 1
    assert "was not made by these scripts" in result.stderr
    assert precious.read_text() == "mine"


def test_concurrent_installs_are_serialized_by_lock(clone: Path) -> None:
    take = f'FOUND_PYTHON="{sys.executable}"; take_lock; echo taken; '
    source = f'. "{clone}/scripts/lib/common.sh"; '
    with subprocess.Popen(
        ["bash", "-c", source + take + "read -r _"],
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as first:
        assert first.stdin is not None
        assert first.stdout is not None
        assert first.stdout.readline() == "taken\n"
        with subprocess.Popen(
            ["bash", "-c", source + take],
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as second:
            assert second.stderr is not None
            assert "Waiting" in second.stderr.readline()
            assert second.poll() is None
            first.kill()
            assert second.communicate(timeout=30)[0] == "taken\n"


@pytest.mark.parametrize(
    "line",
    [
        "WARNING: Retrying after connection to https://index.example.com/simple/pip/",
        "HTTPSConnectionPool(host='index.example.com', port=443): Max retries exceeded",
        # pragma: allowlist nextline secret
        "Looking in indexes: https://user:secret@index.example.com/simple",
        "Could not resolve index.example.com",
        "Neither index.example.com nor files.example.org, again",
    ],
)
def test_urls_are_masked_in_failure_output(clone: Path, line: str) -> None:
    shown = lib(clone, f'printf "%s\\n" "{line}" | mask_addresses').stdout
    assert "<address>" in shown
    assert "example" not in shown
    assert "secret" not in shown


def normal(name: str) -> str:
    """Normalize a package name as in PEP 503."""
    return re.sub(r"[-_.]+", "-", name).lower()


def pins(name: str) -> dict[str, str]:
    return {normal(key): value for key, value in PIN.findall((ROOT / name).read_text())}


ENGINES = {"distributed", "pyspark"}
"""Large packages that only scripts/suites/engines installs, always at their latest versions."""

UNPINNED = {"atheris", "gcp-storage-emulator", "gcsfs", "pip-audit", "setuptools"} | ENGINES
"""Packages installed at their latest versions, plus setuptools, which pip-compile omits."""


def test_requirements_install_checkout_with_pinned_constraints() -> None:
    """Constraints files must not list a local folder, because pip rejects that."""
    lines = (ROOT / "requirements.txt").read_text().splitlines()
    wanted = [line for line in lines if not line.startswith("#")]
    assert wanted == ["--constraint constraints.txt", "--editable ."]


def test_released_extras_equal_their_dependency_groups() -> None:
    metadata = tomllib.loads((ROOT / "pyproject.toml").read_text())
    extras = metadata["project"]["optional-dependencies"]
    released = "audit browser clients-test dev docs fuzz gs-test joblib-test test"
    for name in released.split():
        assert extras[name] == metadata["dependency-groups"][name], name


def test_every_declared_dependency_is_pinned() -> None:
    metadata = (ROOT / "pyproject.toml").read_text()
    core = metadata[metadata.index("\ndependencies = [") : metadata.index("\n[project.optional")]
    tools = metadata[metadata.index("\n[project.optional") : metadata.index("\n[project.scripts]")]
    named = re.compile(r'"([A-Za-z0-9._-]+)>=')
    assert {normal(name) for name in named.findall(core)} == set(pins("constraints.txt"))
    wanted = {normal(name) for name in named.findall(tools)} - UNPINNED
    assert wanted <= set(pins("requirements-dev.txt"))
    assert pins("constraints.txt").items() <= pins("requirements-dev.txt").items()


@pytest.mark.parametrize("name", ["constraints.txt", "requirements-dev.txt"])
def test_lock_files_name_no_index_and_explain_regeneration(name: str) -> None:
    text = (ROOT / name).read_text()
    assert "scripts/lock" in text
    assert "://" not in text
    assert not re.search(r"^-", text, re.MULTILINE)


@pytest.mark.long
@pytest.mark.parametrize("how", ["processes", "counter"])
def test_baseline_word_count_matches_sequential_count(tmp_path: Path, how: str) -> None:
    text = "the cat\r\nand the hat\n\nthé " * 50_000 + "no line end"
    (tmp_path / "text.txt").write_bytes(text.encode())
    count = (
        "import sys, json; from speed.contenders import by_hand;"
        "counts = getattr(by_hand, sys.argv[1])(sys.argv[2]);"
        "print(json.dumps(counts))"
    )
    function = {"processes": "count_in_processes", "counter": "count_with_counter"}[how]
    result = run(
        sys.executable, "-c", count, function, tmp_path / "text.txt",
        PYTHONPATH=str(ROOT / "benchmarks"),
    )  # fmt: skip
    assert result.stderr == ""
    assert json.loads(result.stdout) == Counter(text.split())


@pytest.mark.parametrize(
    ("arguments", "says"),
    [
        ([], "name the cluster and the number of nodes"),
        (["server"], "name the cluster and the number of nodes"),
        (["server", "three"], "'three' is no number of nodes"),
        (["server", "0"], "'0' is no number of nodes"),
        (["server", "500"], "too many for one machine"),
        (["Server!", "3"], "'Server!' is no name of a cluster"),
        (["server", "3", "4"], "unexpected argument 4"),
        (["server", "3", "-dx"], "unknown option -x"),
        (["server", "3", "--memory"], "--memory needs a value"),
    ],
)
def test_batch_run_reports_invalid_arguments(
    tmp_path: Path, arguments: list[str], says: str
) -> None:
    result = run(ROOT / "scripts/batch_run", *arguments, DOCKER=str(tmp_path / "none"))
    assert result.returncode == 1
    assert says in result.stderr


@pytest.mark.parametrize(
    "command",
    [
        ["batch_run", "server", "3", "-dt"],
        ["batch_kill", "server"],
        ["batch_scale", "server", "5"],
        ["batch_tail", "server"],
        ["run_container", "server", "status"],
    ],
    ids=lambda command: command[0],
)
def test_unavailable_docker_error_suggests_fix(tmp_path: Path, command: list[str]) -> None:
    name, *arguments = command
    result = run(ROOT / "scripts" / name, *arguments, DOCKER=str(tmp_path / "none"))
    assert result.returncode == 1
    assert "there is no command" in result.stderr
    client = stand_in(tmp_path, "docker", "echo 'Cannot connect to the Docker daemon' >&2; exit 1")
    result = run(ROOT / "scripts" / name, *arguments, DOCKER=str(client))
    assert result.returncode == 1
    assert "no Docker engine answers (Cannot connect" in result.stderr
    assert "map-reduce cluster --nodes 3" in result.stderr
    client = stand_in(tmp_path, "docker", "echo 'Got permission denied while …' >&2; exit 1")
    result = run(ROOT / "scripts" / name, *arguments, DOCKER=str(client))
    assert result.returncode == 1
    assert "usermod -aG docker" in result.stderr


@pytest.mark.skipif(
    os.getuid() != 0 or shutil.which("setpriv") is None, reason="needs root, and setpriv of Linux"
)
def test_script_under_sudo_runs_as_invoking_user(clone: Path, tmp_path: Path) -> None:
    user, engine_group = pwd.getpwuid(65534), 4242
    for folder in (tmp_path, *tmp_path.parents):
        if "pytest" in str(folder):  # pytest makes its temporary folders private.
            folder.chmod(0o711)
    client = stand_in(tmp_path, "docker", 'echo "$(id -u):$(id -G):$HOME" >&2; exit 1')
    with socket.socket(socket.AF_UNIX) as engine:
        engine.bind(str(tmp_path / "engine"))
        os.chown(tmp_path / "engine", 0, engine_group)
        result = run(
            *(clone / "scripts/batch_run", "server", "3"),
            DOCKER=str(client),
            DOCKER_HOST=f"unix://{tmp_path}/engine",
            SUDO_UID=str(user.pw_uid),
            SUDO_GID=str(user.pw_gid),
            SUDO_USER=user.pw_name,
        )
    assert f"({user.pw_uid}:{user.pw_gid} {engine_group}:{user.pw_dir})" in result.stderr


ENGINE = """
cd "$(dirname "$0")"
[ -e answers ] || exit 1
case "$*" in
    *status=running*) cat running ;;
    ps*) cat all ;;
    start*) shift; printf '%s\\n' "$@" >running ;;
esac
"""
"""A fake Docker client, which only succeeds while the file ``answers`` exists."""


def test_exit_trap_continues_after_containers_are_removed(prepared: Path) -> None:
    client = stand_in(prepared / "engine", "docker", "exit 0")
    interrupted = (
        f'cd "{prepared}"; . scripts/lib/common.sh; . scripts/lib/containers.sh; '
        "end() { remove_containers server; echo continued; }; trap end EXIT; exit 130"
    )
    result = subprocess.run(
        ["bash", "-c", interrupted],
        env={**os.environ, "DOCKER": str(client)},
        capture_output=True,
        text=True,
    )
    assert (result.returncode, result.stdout) == (130, "continued\n")


@pytest.mark.long
def test_nodes_are_restarted_after_docker_engine_restart(prepared: Path) -> None:
    client = stand_in(prepared / "engine", "docker", ENGINE)
    nodes = "map-reduce-server-1\nmap-reduce-server-2\n"
    answers, running = client.with_name("answers"), client.with_name("running")
    client.with_name("all").write_text(nodes)
    running.write_text(nodes)
    answers.touch()
    follow = (
        f'cd "{prepared}"; . scripts/lib/common.sh; . scripts/lib/containers.sh; '
        "sleep() { command sleep 0.05; }; await_end server"
    )
    with subprocess.Popen(
        ["bash", "-c", follow],
        env={**os.environ, "DOCKER": str(client)},
        stderr=subprocess.PIPE,
        text=True,
    ) as script:
        try:
            assert script.stderr is not None
            answers.unlink()
            assert "The Docker engine does not answer; waiting for it" in script.stderr.readline()
            running.write_text("")
            answers.touch()
            assert "Starting the nodes again" in script.stderr.readline()
            eventually(lambda: running.read_text() == nodes)
            answers.unlink()
            assert "The Docker engine does not answer" in script.stderr.readline()
            client.with_name("all").write_text("")
            running.write_text("")
            answers.touch()
            output = script.stderr.read()
        except BaseException:
            script.kill()
            raise
    assert script.returncode == 1
    assert "the cluster 'server' has ended with the Docker engine" in output
    assert "scripts/batch_run server COUNT" in output
