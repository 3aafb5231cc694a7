"""A pattern gives every name but no alias, and warns of the files that it skips."""

from __future__ import annotations

import errno
import glob
import os
import warnings
from pathlib import Path

import pytest

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.discovery.local_search import find_local_files
from map_reduce.client.inputs.discovery.patterns import PathPattern
from map_reduce.client.inputs.kinds import FileInput
from map_reduce.client.results.destinations import open_destination
from map_reduce.errors import InputMissingError, InputUnreadableError, OutputError
from map_reduce.files import Files


@pytest.fixture(autouse=True)
def logs(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    for name in ("logs/2025/a.log", "logs/2025/b.log", "logs/c.log", "logs/.hidden/d.log"):
        path = tmp_path / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(f"{name}\n")
    monkeypatch.chdir(tmp_path)
    return tmp_path / "logs"


def matching_files(*patterns: str) -> list[str]:
    return [os.path.relpath(path, "logs") for path in describe_input(Files(*patterns)).paths]


@pytest.mark.parametrize("pattern", ["logs/**/*.log", "logs/**", "**/*.log", "**/logs/**/*.log"])
def test_symlinks_into_searched_folder_add_no_duplicates(logs: Path, pattern: str) -> None:
    before = matching_files(pattern)
    (logs / "current").symlink_to("2025")
    (logs / "self").symlink_to(".")
    (logs / "latest.log").symlink_to("c.log")
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        assert matching_files(pattern) == before == ["2025/a.log", "2025/b.log", "c.log"]


@pytest.mark.parametrize("pattern", ["logs/*/*.log", "logs/*/a.log", "logs/*/**/*.log"])
def test_file_matched_twice_through_symlink_is_listed_once(logs: Path, pattern: str) -> None:
    before = matching_files(pattern)
    (logs / "1st").symlink_to("2025")
    assert matching_files(pattern) == before


def test_folder_name_with_glob_characters_is_matched_literally(logs: Path) -> None:
    (logs / "copy [1]" / "x").mkdir(parents=True)
    (logs / "copy [1]" / "x" / "e.log").touch()
    for pattern in ("logs/copy [1]/*/*.log", "logs/copy [1]/**/*.log"):
        assert matching_files(pattern) == ["copy [1]/x/e.log"]
    with pytest.raises(InputMissingError, match=r"copy \[1\]/\*.log' matches no file"):
        find_local_files("logs/copy [1]/*.log")


def test_symlinks_to_files_outside_folder_are_matched(logs: Path) -> None:
    """Kubernetes uses this layout in /var/log/containers."""
    (logs.parent / "elsewhere").write_text("x\n")
    (logs / "e.log").symlink_to("../elsewhere")
    assert matching_files("logs/*.log") == ["c.log", "e.log"]


def test_hard_links_count_as_separate_files(logs: Path) -> None:
    os.link(logs / "c.log", logs / "d.log")
    assert matching_files("logs/*.log") == ["c.log", "d.log"]


def test_globstar_follows_links_to_other_folders_but_no_cycles(logs: Path) -> None:
    for disk, other in ("disk2", "disk3"), ("disk3", "disk2"):
        (logs.parent / disk).mkdir()
        (logs.parent / disk / f"{disk}.log").touch()
        (logs.parent / disk / "next").symlink_to(f"../{other}")
        (logs.parent / disk / "back").symlink_to("../logs/2025")
    (logs / "more").symlink_to("../disk2")
    (logs / "up").symlink_to("..")
    found = matching_files("logs/**/*.log")
    assert found == ["2025/a.log", "2025/b.log", "c.log", "more/disk2.log", "more/next/disk3.log"]
    assert matching_files("logs/**/*.log", "logs/more/*.log") == found


def test_config_map_volume_gives_each_key_once(logs: Path) -> None:
    (logs / "..2025_01" / "sub").mkdir(parents=True)
    (logs / "..data").symlink_to("..2025_01")
    for name in ("a.ini", "sub/b.ini"):
        (logs / "..data" / name).touch()
    for name in ("a.ini", "sub"):
        (logs / name).symlink_to(f"..data/{name}")
    assert matching_files("logs/**/*.ini") == ["a.ini", "sub/b.ini"]


@pytest.mark.parametrize("patterns", [["logs/*/*.txt"], ["logs/x/*", "logs/y/*", "./logs/*/1.txt"]])
def test_links_to_one_file_are_all_read(logs: Path, patterns: list[str]) -> None:
    """A Hugging Face cache has this layout if two files have the same contents."""
    (logs / "blob").touch()
    names = ["x/1.txt", "x/2.txt", "y/1.txt"]
    for name in names:
        (logs / name).parent.mkdir(exist_ok=True)
        (logs / name).symlink_to("../blob")
    assert matching_files(*patterns) == names


def test_link_beside_its_target_is_omitted_if_the_target_is_a_link_too(logs: Path) -> None:
    (logs.parent / "elsewhere").touch()
    (logs / "e.log").symlink_to("../elsewhere")
    (logs / "current.log").symlink_to(logs / "e.log")
    assert matching_files("logs/*.log") == ["c.log", "e.log"]
    assert matching_files("logs/cu*", "logs/e*") == ["e.log"]
    assert matching_files("logs/cu*") == ["current.log"]
    assert matching_files("logs/current.log", "logs/e*") == ["current.log"]


@pytest.mark.parametrize("patterns", [["logs/**/*.log"], ["logs/*.log", "logs/2025/*.log"]])
def test_link_to_an_input_in_another_folder_is_rejected(logs: Path, patterns: list[str]) -> None:
    (logs / "best.log").symlink_to("2025/a.log")
    with pytest.raises(InputUnreadableError, match=r"'logs/best.log' .* 'logs/2025/a.log'.*glob"):
        matching_files(*patterns)
    assert len(matching_files(*glob.glob("logs/**/*.log", recursive=True))) == 4


def test_circular_links_are_reported(logs: Path) -> None:
    (logs / "x.log").symlink_to("y.log")
    (logs / "y.log").symlink_to("x.log")
    with pytest.raises(InputUnreadableError, match=r"x\.log"):
        matching_files("logs/*.log")


@pytest.mark.parametrize("pattern", ["logs/*/../c.log", "logs/**/./c.log", "logs//c.*"])
def test_pattern_can_contain_dot_segments_and_extra_slashes(pattern: str) -> None:
    assert matching_files(pattern) == ["c.log"]


def test_trailing_slash_matches_only_folders() -> None:
    with pytest.raises(InputMissingError, match="matches only directories"):
        find_local_files("logs/*/")
    assert matching_files("logs/**/") == matching_files("logs/**")


@pytest.mark.parametrize("pattern", ["logs/**/*.log", "logs/*/*.log"])
def test_unreadable_folder_is_an_error_unless_the_system_made_it(
    logs: Path, pattern: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    real = os.scandir

    def scandir(path: str) -> object:
        if path.endswith(("2025", "lost+found")):
            raise PermissionError(errno.EACCES, "Permission denied", path)
        return real(path)

    (logs / "2026").mkdir()
    (logs / "c.log").rename(logs / "2026" / "c.log")
    monkeypatch.setattr(os, "scandir", scandir)
    with pytest.raises(InputUnreadableError, match=r"'logs/2025/' cannot be listed \(Permission"):
        matching_files(pattern)
    assert matching_files("logs/2026/*.log") == ["2026/c.log"]
    (logs / "2025").rename(logs / "lost+found")
    assert matching_files(pattern) == ["2026/c.log"]


def test_url_passed_as_path_object_raises_with_hint() -> None:
    with pytest.raises(InputMissingError, match=r"pass the str 's3://books/a\*.txt', not a Path"):
        describe_input(Path("s3://books/a*.txt"))
    with pytest.raises(OutputError, match="pass the str 's3://books/out', not a Path"):
        open_destination(Path("s3://books/out"))


def test_a_tilde_is_expanded(logs: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("HOME", str(logs))
    assert matching_files("~/c.log") == matching_files("~/*.log") == ["c.log"]
    Path("~").touch()
    assert find_local_files("~") == ["~"]
    with pytest.raises(InputMissingError, match=f"no file '{logs}/z'"):
        find_local_files("~/z")


def test_skip_unreadable_omits_unreadable_files(logs: Path) -> None:
    (logs / "gone.log").symlink_to("nowhere")
    odd = os.fsencode(logs) + b"/\xff.log"
    with open(odd, "w"):
        pass
    with pytest.raises(InputMissingError, match="a link to 'nowhere'"):
        describe_input("logs/*.log")
    source = describe_input("logs/*.log", skip_unreadable=True)
    assert isinstance(source, FileInput)
    assert source.paths == (str(logs / "c.log"),)
    assert [file.path for file in source.unread] == [f"{logs}/gone.log", f"{logs}/\\xff.log"]
    with pytest.raises(InputUnreadableError, match="not valid UTF-8"):
        describe_input(Files(os.fsdecode(odd)), skip_unreadable=True)
    with pytest.raises(InputMissingError, match="matches no file"):
        describe_input("logs/*.txt", skip_unreadable=True)
    source = describe_input(Files("logs/c.log", "logs/none.log"), skip_unreadable=True)
    assert isinstance(source, FileInput)
    assert [file.path for file in source.unread] == [os.path.abspath("logs/none.log")]


@pytest.mark.parametrize(
    ("pattern", "expected"),
    [
        ("*.log", ["a.log"]),
        (".*", [".b.log"]),
        ("**", ["a.log", "A.LOG"]),
        ("**/**/*.log", ["a.log"]),
        ("*/*.log", []),
    ],
)
def test_pattern_matches_expected_top_level_file_names(pattern: str, expected: list[str]) -> None:
    wanted, names = PathPattern(pattern.split("/")), ["a.log", ".b.log", "A.LOG"]
    assert [name for name in names if wanted.matches((name,))] == expected
