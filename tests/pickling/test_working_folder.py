"""A worker enters the script's working folder only if the path refers to the same directory."""

from __future__ import annotations

import os
import subprocess
from urllib.error import HTTPError

import pytest

from map_reduce.pickling.process_state import ProcessState
from map_reduce.pickling.working_folder import enter_folder, get_folder_stamp
from map_reduce.system import machine


@pytest.fixture
def project(tmp_path, monkeypatch):
    """A temporary working folder. The original folder and ``PWD`` are restored afterwards."""
    (tmp_path / "project").mkdir()
    monkeypatch.chdir(tmp_path / "project")
    monkeypatch.setenv("PWD", "/")
    machine.find_file_server.cache_clear()
    yield tmp_path / "project"
    machine.find_file_server.cache_clear()


def become_machine(monkeypatch, boot, file_system):
    device = os.stat(os.curdir).st_dev
    mounts = f"36 35 {os.major(device)}:{os.minor(device)} / /home rw shared:1 - {file_system} rw\n"
    files = {"mountinfo": mounts, "boot_id": boot}
    monkeypatch.setattr(machine, "_read_system_file", lambda path: files[os.path.basename(path)])
    machine.find_file_server.cache_clear()


def test_worker_enters_working_folder_even_if_its_files_changed(project):
    stamp = get_folder_stamp()
    (project / "new").touch()
    os.chdir("/")
    assert enter_folder(stamp) == ""
    assert os.getcwd() == os.environ["PWD"] == str(project)


def test_different_folder_at_same_path_is_not_entered(project):
    stamp = get_folder_stamp()
    os.chdir("/")
    project.rename(project.with_name("moved"))
    assert enter_folder(stamp) == f"it does not see the script's folder {project}"
    project.mkdir()
    assert "is not the script's folder of that name" in enter_folder(stamp)
    assert os.getcwd() == "/"
    os.chdir(project)
    assert enter_folder(stamp).startswith("the node was started there, and cannot confirm")


@pytest.mark.parametrize(
    ("here", "there", "is_shared"),
    [
        ("ext4 /dev/sda1", "ext4 /dev/sda1", False),
        ("nfs4 files:/home", "nfs4 files:/home", True),
        ("nfs4 files:/home", "nfs4 backup:/home", False),
    ],
)
def test_remote_worker_enters_working_folder_only_if_it_is_on_shared_storage(
    project, monkeypatch, here, there, is_shared
):
    become_machine(monkeypatch, "one", here)
    stamp = get_folder_stamp()
    become_machine(monkeypatch, "another", there)
    os.chdir(project.parent)
    assert (enter_folder(stamp) == "") is is_shared
    assert (os.getcwd() == str(project)) is is_shared


def test_folder_without_permission_is_not_entered(project):
    stamp, user = get_folder_stamp(), os.geteuid()
    os.chdir("/")
    project.chmod(0)
    os.seteuid(user or 65534)
    try:
        problem = enter_folder(stamp)
    finally:
        os.seteuid(user)
        project.chmod(0o700)
    assert f"no permission to enter the script's folder {project}" in problem
    assert os.getcwd() == "/"


def test_deleted_folder_is_usable_only_if_process_is_already_in_it(project):
    project.rmdir()
    stamp = get_folder_stamp()
    assert enter_folder(stamp) == ""
    os.chdir("/")
    assert enter_folder(stamp) == "the script's working folder was deleted"


def test_an_error_about_a_relative_path_names_the_folder(project):
    wrapped = RuntimeError("no settings")
    wrapped.__cause__ = PermissionError(13, "Permission denied", "a.csv")
    assert ProcessState().explain(wrapped) == f"the relative path 'a.csv' starts at {project}"
    assert ProcessState().explain(PermissionError(13, "Permission denied", "/a.csv")) == ""


def test_urls_and_command_names_are_not_treated_as_relative_paths(project):
    def explain_run(command, **options):
        with pytest.raises(FileNotFoundError) as raised:
            subprocess.run([command], check=True, **options)
        return ProcessState().explain(raised.value)

    with open(os.devnull, "rb") as body:
        assert ProcessState().explain(HTTPError("http://host/a", 404, "Not Found", {}, body)) == ""
    assert explain_run("no-such-tool") == ""
    assert "path './tool' starts at" in explain_run("./tool")
    assert "path 'build' starts at" in explain_run("true", cwd="build")
