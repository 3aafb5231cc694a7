"""A node that runs as root can run its workers as a different user."""

from __future__ import annotations

import contextlib
import os
import pwd
import stat
import subprocess
import sys
import tempfile
from pathlib import Path
from typing import Any

import pytest
from worker_orders import order, process_pool, run, start

from map_reduce.errors import ConfigError
from map_reduce.messages import MapOutput
from map_reduce.server.configs import ClusterConfig, NodeConfig
from map_reduce.session.embedded import embed
from map_reduce.workers.trace_file import read_trace
from map_reduce.workers.user import WorkerUser

pytestmark = pytest.mark.long

NOBODY = pwd.getpwuid(65534).pw_name if os.getuid() == 0 else ""

needs_root = pytest.mark.skipif(os.getuid() != 0, reason="needs to become another user")


def nobody_can_run_python() -> bool:
    if os.getuid() != 0:
        return False
    command = [sys.executable, "-c", "import map_reduce.workers.child.worker"]
    with contextlib.suppress(PermissionError):
        return subprocess.run(command, user=NOBODY, group=65534, extra_groups=[]).returncode == 0
    return False


needs_python = pytest.mark.skipif(
    not nobody_can_run_python(), reason="needs root, and a Python that another user can run"
)


@pytest.fixture
def nobody(tmp_path: Path) -> WorkerUser:
    for folder in (tmp_path, *tmp_path.parents, Path(tempfile.gettempdir())):
        # By default, other users cannot enter pytest's temporary folders.
        if "pytest" in str(folder):
            folder.chmod(0o711)
    user = WorkerUser.named(NOBODY)
    assert user is not None
    return user


@needs_root
def test_workers_cannot_run_as_root_or_as_an_unknown_user() -> None:
    assert WorkerUser.named("") is None
    with pytest.raises(ConfigError, match="no user 'nobody-of-that-name'"):
        WorkerUser.named("nobody-of-that-name")
    with pytest.raises(ConfigError, match="must not be root"):
        WorkerUser.named("root")


@pytest.mark.skipif(os.getuid() == 0, reason="root may")
def test_only_root_can_change_the_user() -> None:
    with pytest.raises(ConfigError, match="runs as root"):
        WorkerUser.named("nobody")


@needs_root
def test_shared_folders_get_minimal_permissions_and_umask_is_checked(
    tmp_path: Path, nobody: WorkerUser
) -> None:
    through, readable = tmp_path / "through", tmp_path / "readable"
    through.mkdir()
    readable.mkdir()
    nobody.share([through], [readable])
    assert stat.S_IMODE(through.stat().st_mode) == 0o711
    (readable / "file").write_text("x")
    assert (readable / "file").stat().st_gid == readable.stat().st_gid == nobody.gid
    before = os.umask(0o077)
    try:
        with pytest.raises(ConfigError, match=r"umask 077.*umask 027"):
            nobody.share([], [])
    finally:
        os.umask(before)


@needs_root
@pytest.mark.parametrize("trick", ["link", "hard link", "folder", "root's"])
def test_output_that_is_a_link_or_not_owned_by_worker_is_rejected(
    tmp_path: Path, nobody: WorkerUser, trick: str
) -> None:
    secret, output = tmp_path / "secret", tmp_path / "output"
    secret.write_text("x")
    if trick == "link":
        output.symlink_to(secret)
    elif trick == "hard link":
        os.link(secret, output)
    elif trick == "folder":
        output.mkdir()
    else:
        output.write_text("x")
    with pytest.raises(OSError):  # noqa: PT011  the error depends on the case
        nobody.reclaim(output)
    assert secret.read_text() == "x"
    assert secret.stat().st_uid == 0


@needs_root
def test_output_ownership_is_transferred_to_node(tmp_path: Path, nobody: WorkerUser) -> None:
    output = tmp_path / "output"
    output.write_text("x")
    os.chown(output, nobody.uid, nobody.gid)
    nobody.reclaim(output)
    status = output.stat()
    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (0, nobody.gid, 0o640)


@pytest.mark.parametrize("trick", ["link", "pipe", "folder", "long"])
def test_trace_file_is_ignored_unless_it_is_a_small_regular_file(
    tmp_path: Path, trick: str
) -> None:
    note = tmp_path / "note"
    if trick == "link":
        (tmp_path / "other").write_bytes(b"\1" + bytes(4096))
        note.symlink_to(tmp_path / "other")
    elif trick == "pipe":
        os.mkfifo(note)
    elif trick == "folder":
        note.mkdir()
    else:
        note.write_bytes(b"\1" + bytes(10_000))
    assert read_trace(note) == ""


def _who(index: int, item: Any) -> Any:
    yield "ids", (os.getuid(), os.geteuid(), os.getgid(), tuple(os.getgroups()))
    yield "home", os.environ["HOME"]
    for path in item:
        try:
            yield "read", open(path).read()  # noqa: SIM115
        except OSError as error:
            yield "read", type(error).__name__


@needs_python
def test_user_code_runs_as_configured_user(
    scratch: Path, tmp_path: Path, nobody: WorkerUser
) -> None:
    key, split = tmp_path / "key.pem", tmp_path / "blocks" / "split"
    key.write_text("secret")
    key.chmod(0o600)
    split.parent.mkdir()
    nobody.share([scratch], [split.parent])
    split.write_text("input")
    with process_pool(scratch, user=nobody) as pool:
        seen = run(pool, _who, [[str(key), str(split)]])
        assert seen["ids"] == [(nobody.uid, nobody.uid, nobody.gid, ())]
        assert seen["home"] == [nobody.home]
        assert seen["read"] == ["PermissionError", "input"]
        # Only large outputs are written to a file.
        large = "x" * (1 << 20)
        started = start(pool, order(lambda index, item: [(item, large)], [1], phase="map"))
        outcome, path = started.next()
        assert isinstance(outcome, MapOutput), outcome
        assert path is not None
        assert path.stat().st_uid == 0
        path.unlink()


@needs_python
def test_full_job_succeeds_with_workers_running_as_another_user(
    tmp_path: Path, nobody: WorkerUser
) -> None:
    """The input and the map outputs are stored in files, which the workers must be able to read."""
    from map_reduce.client.server_interface import ServerInterface

    config = NodeConfig(
        slots=2, worker_user=NOBODY, data_folder=tmp_path / "data", memory_blocks_mb_max=0
    )
    with ServerInterface(slots=1, quiet=True) as server:
        server._session.close()
        server._session = embed(ClusterConfig(), config)
        text = ["a b a" * 50_000, "b"]
        job = server.startup(text, lambda n, t: [(w, 1) for w in t.split()], lambda k, v: sum(v))
        assert job.result(60)["b"] == 50_001
