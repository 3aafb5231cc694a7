"""Contract tests for ``system.paths``. The Windows and macOS rules are tested on every platform."""

import ntpath
import os
from types import SimpleNamespace

import pytest

from map_reduce.client.inputs.discovery import local_search
from map_reduce.client.results.save import file_name
from map_reduce.readers.tables.partition_columns import name_partition_folder
from map_reduce.system import paths


@pytest.fixture
def windows(monkeypatch):
    monkeypatch.setattr(paths, "IS_WINDOWS", True)
    monkeypatch.setattr(paths, "os", SimpleNamespace(path=ntpath, fspath=os.fspath))


@pytest.mark.usefixtures("windows")
@pytest.mark.parametrize(
    ("native", "long", "root"),
    [
        (r"C:\data\a", r"\\?\C:\data\a", "C:/"),
        (r"\\host\share\data\a", r"\\?\UNC\host\share\data\a", "//host/share/"),
    ],
)
def test_windows_drive_and_unc_paths_are_normalized(native, long, root):
    path = paths.to_forward_slashes(native)
    assert paths.split_root(path) == (root, "data/a")
    assert paths.to_extended_folder_path(path) == paths.to_extended_folder_path(long) == long
    assert paths.to_forward_slashes(long) == path == paths.to_extended_path(path)
    assert paths.to_extended_path(f"{path}/{'x' * 250}") == f"{long}\\{'x' * 250}"
    assert paths.join_path(path, "b") == f"{path}/b"


@pytest.mark.usefixtures("windows")
def test_relative_path_across_drives_stays_absolute():
    assert paths.relative_path(r"C:\a\b\c", "C:/a") == "b/c"
    assert paths.relative_path(r"D:\a\b", "C:/a") == "D:/a/b"


@pytest.mark.usefixtures("windows")
def test_file_url_can_contain_drive_letter():
    assert paths.path_from_file_url("/C:/a") == paths.path_from_file_url("C:\\a") == "C:/a"
    assert paths.path_from_file_url("host/a") == ""


@pytest.mark.usefixtures("windows")
def test_reserved_windows_file_names_are_escaped():
    assert [*map(file_name, ["NUL", "con.txt", "conga"])] == ["%4EUL", "%63on.txt", "conga"]
    assert name_partition_folder.__wrapped__("firm", "Inc.") == "firm=Inc%2E/"


@pytest.mark.posix
def test_names_are_not_escaped_outside_windows():
    assert paths.to_forward_slashes("a\\b") == paths.to_extended_folder_path("a\\b") == "a\\b"
    assert file_name("NUL") == "NUL"
    assert name_partition_folder("firm", "Inc.") == "firm=Inc./"


def test_native_glob_returns_paths_with_forward_slashes(tmp_path):
    (tmp_path / "a").mkdir()
    (tmp_path / "a" / "b.txt").touch()
    found = local_search.find_local_files(str(tmp_path / "**" / "*.txt"))
    assert found == [(tmp_path / "a" / "b.txt").as_posix()]


@pytest.mark.parametrize(
    ("fold", "name", "pattern"),
    [(str.lower, "A.CSV", "a*.csv"), (paths._normalize_nfc, "a\u0308", "ä*")],
)
def test_glob_uses_platform_rules_to_compare_names(tmp_path, monkeypatch, fold, name, pattern):
    monkeypatch.setattr(local_search, "FOLD_NAME", fold)
    (tmp_path / name).mkdir()
    (tmp_path / name / name).touch()
    assert len(local_search.find_local_files(str(tmp_path / pattern / pattern))) == 1
