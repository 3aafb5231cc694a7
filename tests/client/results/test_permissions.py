"""A save never makes data more accessible than the files that it replaces or joins."""

from __future__ import annotations

import os
import stat
import struct
import sys
from pathlib import Path

import pytest

from map_reduce import ServerInterface
from map_reduce.client.results import permissions
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.results.save_options import SaveOptions
from map_reduce.system.files import read_acl, write_attribute

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="needs file modes")

ROWS = [{"city": "Oslo", "pay": 1}, {"city": "Rome", "pay": 2}]


@pytest.fixture(autouse=True)
def _usual_umask():
    before = os.umask(0o022)
    yield
    os.umask(before)


@pytest.fixture(scope="module")
def server():
    with ServerInterface("embedded", slots=2, quiet=True) as embedded:
        yield embedded


def mode_of(path: Path) -> int:
    return stat.S_IMODE(path.stat().st_mode)


def save_line(path: Path, **options) -> Path:
    with open_destination(path, None, SaveOptions(**options), "lines") as destination:
        destination.new("part-00000.txt").write_text("a\n")
        destination.complete("part-00000.txt")
        return destination.publish()[-1]


@pytest.mark.long
@pytest.mark.parametrize("partition_by", [None, "city"])
@pytest.mark.parametrize("mode", ["overwrite", "append"])
@pytest.mark.parametrize("name", ["out.csv", "out.jsonl.gz", "out.parquet"])
def test_private_files_stay_private(server, tmp_path, name, mode, partition_by):
    folder = tmp_path / name
    for path in server.read(ROWS).save(folder, partition_by=partition_by):
        path.chmod(0o600)
    rows = server.read([*ROWS, {"city": "Bern", "pay": 2.5}])
    for _ in range(2):
        rows.save(folder, mode=mode, partition_by=partition_by)
    assert {mode_of(path) for path in folder.rglob("*") if path.is_file()} == {0o600}
    assert not [*folder.rglob(".*")]
    assert server.read(folder).count() >= 3


@pytest.mark.long
def test_partitions_keep_their_own_permissions(server, tmp_path):
    folder = tmp_path / "out.csv"
    server.read(ROWS).save(folder, partition_by="city")
    (folder / "city=Oslo").chmod(0o700)
    rows = server.read([*ROWS, {"city": "Bern", "pay": 3}])
    paths = rows.save(folder, mode="overwrite", partition_by="city")
    modes = {path.parent.name: (mode_of(path.parent), mode_of(path)) for path in paths}
    assert modes == {
        "city=Bern": (0o755, 0o600),
        "city=Oslo": (0o700, 0o644),
        "city=Rome": (0o755, 0o644),
    }


@pytest.mark.parametrize("single_file", [False, True])
def test_unfinished_files_are_private(tmp_path, single_file):
    save_line(tmp_path / "out", single_file=single_file).chmod(0o440)
    options = SaveOptions(mode="overwrite", single_file=single_file)
    with open_destination(tmp_path / "out", None, options, "lines") as destination:
        assert mode_of(destination.new("part-00000.txt").parent) == 0o700
    assert not [*tmp_path.rglob("*.unfinished")]
    for _ in range(2):
        assert (
            mode_of(save_line(tmp_path / "out", mode="overwrite", single_file=single_file)) == 0o440
        )


def test_private_folder_of_a_killed_save_is_deleted(tmp_path):
    save_line(tmp_path / "out").chmod(0o600)
    (tmp_path / "out" / ".saving").touch()
    (tmp_path / "out" / ".private.unfinished").mkdir()
    (tmp_path / "out" / ".private.unfinished" / ".scratch-1.unfinished").touch()
    save_line(tmp_path / "out", mode="overwrite")
    assert os.listdir(tmp_path / "out") == ["part-00000.txt"]


@pytest.mark.parametrize("single_file", [False, True])
def test_group_is_kept_or_loses_its_access(tmp_path, monkeypatch, single_file):
    old = save_line(tmp_path / "out", single_file=single_file)
    groups = {4242} if os.geteuid() == 0 else set(os.getgroups()) - {old.stat().st_gid}
    if not groups:
        pytest.skip("needs a second group")
    os.chown(old, -1, group := groups.pop())
    old.chmod(0o640)
    new = save_line(tmp_path / "out", mode="overwrite", single_file=single_file)
    assert (new.stat().st_gid, mode_of(new)) == (group, 0o640)
    monkeypatch.setattr(permissions, "set_group_and_acl", lambda *_: False)
    assert mode_of(save_line(tmp_path / "out", mode="overwrite", single_file=single_file)) == 0o600


def test_acl_is_kept(tmp_path):
    """Without the ACL, its mask would become the permissions of the file's group."""
    old = save_line(tmp_path / "out")
    # The owner, user 4242, the group, the mask and all others.
    entries = (1, 6, -1), (2, 4, 4242), (4, 0, -1), (16, 4, -1), (32, 0, -1)
    acl = struct.pack("<I", 2) + b"".join(struct.pack("<HHi", *entry) for entry in entries)
    if not write_attribute(old, "system.posix_acl_access", acl):
        pytest.skip("needs POSIX ACLs")
    assert read_acl(save_line(tmp_path / "out", mode="overwrite")) == acl
