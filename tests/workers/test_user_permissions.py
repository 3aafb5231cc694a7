"""``WorkerUser`` with fake accounts. No test changes a file's owner or the umask."""

import os
import stat
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from map_reduce.errors import ConfigError
from map_reduce.workers import user as user_module
from map_reduce.workers.user import WorkerUser

pytestmark = pytest.mark.posix

USER = WorkerUser("worker", 1001, 2002, "/home/worker")


@pytest.fixture
def system(monkeypatch):
    fake = mock.Mock(spec=os)
    monkeypatch.setattr(user_module, "os", fake)
    return fake


def test_only_root_can_select_a_user_who_must_exist_and_not_be_root(system, monkeypatch):
    accounts = {
        name: SimpleNamespace(pw_uid=uid, pw_gid=2002, pw_dir="/home/worker")
        for name, uid in [("worker", 1001), ("admin", 0)]
    }
    monkeypatch.setattr("pwd.getpwnam", accounts.__getitem__)
    system.geteuid.return_value = 0
    assert (WorkerUser.named(""), WorkerUser.named("worker")) == (None, USER)
    assert USER.environment == {"USER": "worker", "LOGNAME": "worker", "HOME": "/home/worker"}
    for name, euid, message in [
        ("unknown", 0, "no user 'unknown'"),
        ("admin", 0, "must not be root"),
        ("worker", 1, "runs as root"),
    ]:
        system.geteuid.return_value = euid
        with pytest.raises(ConfigError, match=message):
            WorkerUser.named(name)


def test_folders_are_shared_only_if_umask_lets_the_group_read(system):
    for umask in (0o000, 0o027, 0o737, 0o040, 0o077):
        system.reset_mock()
        system.umask.return_value = umask
        parent, blocks = mock.Mock(spec=Path), mock.Mock(spec=Path)
        if umask in (0o040, 0o077):
            with pytest.raises(ConfigError, match=f"umask {umask:03o}"):
                USER.share([parent], [blocks])
            assert parent.mock_calls == blocks.mock_calls == system.chown.mock_calls == []
        else:
            USER.share([parent], [blocks])
            parent.chmod.assert_called_once_with(0o711)
            blocks.chmod.assert_called_once_with(0o2750)
            system.chown.assert_called_once_with(blocks, -1, 2002)
        assert system.umask.mock_calls == [mock.call(0o077), mock.call(umask)]


def test_worker_folder_is_transferred_to_user_and_group(system):
    USER.chown_to_user(Path("folder"))
    system.chown.assert_called_once_with(Path("folder"), 1001, 2002)


def test_output_is_reclaimed_only_if_it_is_a_regular_file_of_the_user_with_one_link(system):
    valid = {"st_mode": stat.S_IFREG | 0o600, "st_nlink": 1, "st_uid": 1001}
    for change in [
        {"st_mode": stat.S_IFLNK},
        {"st_mode": stat.S_IFIFO},
        {"st_nlink": 2},
        {"st_uid": 0},
        {"st_uid": 2002},
    ]:
        system.lstat.return_value = SimpleNamespace(**valid | change)
        with pytest.raises(OSError, match="not a file of user worker"):
            USER.reclaim(path := mock.Mock(spec=Path))
        assert path.mock_calls == [mock.call.unlink()]
    system.lstat.return_value = SimpleNamespace(**valid)
    USER.reclaim(path := mock.Mock(spec=Path))
    system.chown.assert_called_once_with(path, 0, 2002)
    assert path.mock_calls == [mock.call.chmod(0o640)]
