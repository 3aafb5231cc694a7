"""Workers do not inherit the node's secrets or open files, and cannot raise resource limits."""

from __future__ import annotations

import os
import pickle
import socket
from pathlib import Path
from typing import Any

import pytest
from worker_orders import order, process_pool, run, start

from map_reduce.messages import Failed
from map_reduce.workers.confinement import Limits
from map_reduce.workers.interpreter import without_secrets

if os.name == "posix":
    import resource


SECRETS = {
    "MAP_REDUCE_TOKEN_FILE": "/home/a/token",
    "MR_CERTS_FOLDER": "/home/a/certs",
    "AWS_SECRET_ACCESS_KEY": "x",
    "AWS_SESSION_TOKEN": "x",
    "GITHUB_TOKEN": "x",
    "DB_PASSWORD": "x",
    "db_passwd": "x",
    "OPENAI_API_KEY": "x",
    "AUTHTOKEN": "x",
    "X_SECRETS_FILE": "x",
    "MY_APIKEY": "x",
    "SSH_AUTH_SOCK": "/tmp/agent",
    "GOOGLE_APPLICATION_CREDENTIALS": "/home/a/google.json",
    "KUBECONFIG": "/home/a/kube",
}
HARMLESS = {"PATH": "/bin", "HOME": "/home/a", "LANG": "C", "KEYBOARD": "us", "MR_SLOTS": "2"}
HARMLESS |= {"TOKENIZERS_PARALLELISM": "false", "COOKIECUTTER_CONFIG": "x", "SECRETARY": "x"}


def test_secret_variables_are_removed_unless_allowed() -> None:
    assert without_secrets({**SECRETS, **HARMLESS}, frozenset()) == HARMLESS
    wanted = frozenset({"DB_PASSWORD", "GITHUB_TOKEN"})
    kept = without_secrets({**SECRETS, **HARMLESS}, wanted)
    assert kept == {**HARMLESS, "DB_PASSWORD": "x", "GITHUB_TOKEN": "x"}


def _environment(index: int, item: Any) -> Any:
    return [(name, 1) for name in os.environ]


@pytest.mark.long
def test_user_code_does_not_see_secret_variables(
    scratch: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in SECRETS.items():
        monkeypatch.setenv(name, value)
    monkeypatch.setenv("HARMLESS", "1")
    with process_pool(scratch, variables=frozenset({"GITHUB_TOKEN"})) as pool:
        seen = set(run(pool, _environment, ["x"]))
    assert {"PATH", "HARMLESS", "GITHUB_TOKEN"} <= seen
    assert not (seen & set(SECRETS)) - {"GITHUB_TOKEN"}


def _descriptors(index: int, item: Any) -> Any:
    folder = "/proc/self/fd" if os.path.isdir("/proc/self/fd") else "/dev/fd"
    for number in os.listdir(folder):
        try:
            yield os.readlink(f"{folder}/{number}").partition(":")[0], int(number)
        except OSError:
            # The descriptor that ``listdir`` used is already closed.
            continue


@pytest.mark.long
@pytest.mark.linux
def test_user_code_does_not_inherit_file_descriptors_of_node(scratch: Path, tmp_path: Path) -> None:
    secret = tmp_path / "secret"
    secret.write_text("x")
    with (
        open(secret, "rb") as file,
        socket.create_server(("127.0.0.1", 0)) as listener,
        process_pool(scratch) as pool,
    ):
        os.set_inheritable(file.fileno(), True)
        os.set_inheritable(listener.fileno(), True)
        seen = run(pool, _descriptors, ["x"])
    assert str(secret) not in seen
    assert seen["/dev/null"] == [0]
    # The only socket is the worker's connection to its node.
    assert len(seen["socket"]) == 1


def _limits(index: int, item: Any) -> Any:
    kinds = (resource.RLIMIT_CORE, resource.RLIMIT_NOFILE, resource.RLIMIT_FSIZE)
    return [("limits", resource.getrlimit(kind)) for kind in kinds]


def _raise_limits(index: int, item: Any) -> Any:
    resource.setrlimit(resource.RLIMIT_NOFILE, (65, 1 << 20))
    return []


def _write_much(index: int, item: Any) -> Any:
    with open(item, "wb") as file:
        for _ in range(3):
            file.write(bytes(1 << 20))
    return []


def _open_much(index: int, item: Any) -> Any:
    kept = [open(os.devnull) for _ in range(200)]  # noqa: SIM115  the point is to have them open
    return [(len(kept), 1)]


@pytest.mark.long
@pytest.mark.posix
def test_resource_limits_are_enforced_and_reported(scratch: Path, tmp_path: Path) -> None:
    with process_pool(scratch, limits=Limits(open_files_max=100, file_mb_max=1)) as pool:
        seen = run(pool, _limits, ["x"])
        assert seen == {"limits": [(0, 0), (100, 100), (1 << 20, 1 << 20)]}
        for function, says in ((_write_much, "File too large"), (_open_much, "Too many open")):
            outcome = start(pool, order(function, [str(tmp_path / "file")])).outcome()
            assert isinstance(outcome, Failed)
            assert says in outcome.failure.message
            assert isinstance(pickle.loads(outcome.failure.exception), OSError)
        assert (tmp_path / "file").stat().st_size == 1 << 20
        assert run(pool, _limits, ["x"]) == seen


@pytest.mark.long
@pytest.mark.posix
def test_zero_open_files_limit_keeps_system_limit(scratch: Path) -> None:
    with process_pool(scratch, limits=Limits(open_files_max=0)) as pool:
        (_, (soft, hard), _) = run(pool, _limits, ["x"])["limits"]
    assert hard == resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    assert soft == hard or soft >= 4096


@pytest.mark.skipif(os.name == "posix" and os.getuid() == 0, reason="root may raise its limits")
@pytest.mark.posix
def test_user_code_cannot_raise_its_limits(scratch: Path) -> None:
    with process_pool(scratch, limits=Limits(open_files_max=100)) as pool:
        outcome = start(pool, order(_raise_limits, ["x"])).outcome()
    assert isinstance(outcome, Failed)
