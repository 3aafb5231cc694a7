"""``save`` in shared folders: with system files, with access control lists, and on Samba."""

from __future__ import annotations

import builtins
import io
import os
import struct
from pathlib import Path

import pytest

from map_reduce import Csv, JsonLines
from map_reduce.client.results.folder import FolderDestination
from map_reduce.execution.pipeline import staging
from map_reduce.messages import Storage
from map_reduce.system.files import read_access_list
from map_reduce.system.names import host_name

pytestmark = pytest.mark.workers

SYSTEM_FILES = (".DS_Store", "._part-00000.jsonl", "desktop.ini", "Thumbs.db")


def make_rows(server, count):
    return server.read([count]).flat_map(lambda n: ({"k": "a", "n": at} for at in range(n)))


@pytest.mark.long
@pytest.mark.parametrize("partition_by", [None, "k"])
def test_system_files_are_neither_read_nor_deleted(server, tmp_path, partition_by):
    folders = [tmp_path, tmp_path / "k=a"] if partition_by else [tmp_path]
    left_behind = [folder / name for folder in folders for name in SYSTEM_FILES]
    for path in left_behind:
        path.parent.mkdir(exist_ok=True)
        path.write_bytes(b"\0")
    for mode, count in [("error", 2), ("append", 4), ("overwrite", 2)]:
        make_rows(server, 2).save(tmp_path, "jsonl", mode=mode, partition_by=partition_by)
        assert server.read(JsonLines(tmp_path)).count() == count
    assert all(path.exists() for path in left_behind)


def test_unfinished_file_is_not_mistaken_for_system_file(tmp_path):
    with FolderDestination(tmp_path) as destination:
        assert destination.new("_a.csv").name.startswith("._")
    assert not [*tmp_path.iterdir()]


def share_with(folder: Path, user: int) -> None:
    """Set a default POSIX ACL on the folder, which lets ``user`` read new files."""
    anyone = 0xFFFFFFFF
    entries = [(1, 7, anyone), (2, 5, user), (4, 0, anyone), (16, 5, anyone), (32, 0, anyone)]
    packed = struct.pack("<I", 2) + b"".join(struct.pack("<HHI", *entry) for entry in entries)
    try:
        os.setxattr(folder, "system.posix_acl_default", packed)
    except (AttributeError, OSError):
        pytest.skip("this disk has no access lists of Linux")


def describe_access(path: Path):
    status = path.stat()
    return status.st_gid, status.st_mode, os.getxattr(path, "system.posix_acl_access")


@pytest.mark.long
@pytest.mark.parametrize("count", [2, 20_000])
@pytest.mark.parametrize("how", ["pipeline", "handle", "partition", "single file"])
def test_saved_files_inherit_folder_acl(server, tmp_path, count, how):
    share_with(tmp_path, 4321)
    out, rows = tmp_path / "out", make_rows(server, count)
    if how == "handle":
        [saved] = rows.start(save_as="csv").save(out)
    elif how == "partition":
        (out / "k=a").mkdir(parents=True)
        share_with(out / "k=a", 8765)
        [saved] = rows.save(out, "csv", partition_by="k")
    else:
        [saved] = rows.save(out, "csv", single_file=how == "single file")
    (model := saved.with_name("model")).touch()
    assert describe_access(saved) == describe_access(model)


@pytest.mark.parametrize("access", ["equal", "other", "unknown"])
def test_task_hard_links_its_file_only_if_acls_are_equal(tmp_path, monkeypatch, access):
    (folder := tmp_path / "staging").mkdir()
    if read_access_list(folder) is None:
        pytest.skip("this system does not tell the access list of a file")
    if access == "other":
        share_with(folder, 4321)
    elif access == "unknown":
        monkeypatch.delattr(os, "getxattr")
    (folder / staging.TOKEN).touch()
    (output := tmp_path / "output").touch()
    place = staging._LocalStagingFolder(staging.Staging(str(folder), Storage(), None, host_name()))
    place.put(output, "file")
    assert output.samefile(folder / "file") == (access == "equal")


@pytest.fixture
def share(tmp_path, monkeypatch):
    """A folder that imitates a Samba share, where existing hidden files cannot be truncated."""
    open_file, open_descriptor = open, os.open

    def refuse_if_hidden(path):
        is_inside = str(path).startswith(str(tmp_path))
        if is_inside and os.path.basename(path).startswith(".") and os.path.exists(path):
            raise PermissionError(13, "Permission denied", path)

    def open_file_on_share(path, mode="r", *rest, **options):
        if "w" in mode:
            refuse_if_hidden(path)
        return open_file(path, mode, *rest, **options)

    def open_descriptor_on_share(path, flags, *rest, **options):
        if flags & os.O_TRUNC:
            refuse_if_hidden(path)
        return open_descriptor(path, flags, *rest, **options)

    monkeypatch.setattr(builtins, "open", open_file_on_share)
    monkeypatch.setattr(io, "open", open_file_on_share)
    monkeypatch.setattr(os, "open", open_descriptor_on_share)
    return tmp_path


@pytest.mark.long
@pytest.mark.parametrize("count", [2, 20_000])
@pytest.mark.parametrize(
    "options", [{}, {"partition_by": "k"}, {"single_file": True}, {"rows_per_file": 15_000}]
)
def test_pipeline_can_save_and_overwrite_on_samba_share(server, share, count, options):
    for mode in ("error", "overwrite"):
        make_rows(server, count).save(share / "out", "csv", mode=mode, **options)
    assert server.read(Csv(share / "out")).count() == count


@pytest.mark.long
@pytest.mark.parametrize("count", [2, 20_000])
def test_a_job_saves_on_a_samba_share(server, share, count):
    job = server.startup([count], lambda _, n: enumerate(range(n)), lambda _, values: sum(values))
    [saved] = job.save(share / "out", "csv", by=lambda _: "all", header=["key", "sum"])
    assert server.read(Csv(saved)).count() == count
