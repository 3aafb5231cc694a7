"""Tests the version number and code digest that identify a build."""

from __future__ import annotations

import re
import runpy
import shutil
import zipfile
from pathlib import Path

import pytest
from memory_ring import MemoryRing

from map_reduce import _version
from map_reduce._version import VERSION, digest_code
from map_reduce.cli import doctor
from map_reduce.cli.parser import build_parser
from map_reduce.cli.ssh_setup import wheels
from map_reduce.client.cluster.packages import describe_versions
from map_reduce.messages import NodeStatus
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server import node


def digest_in(package: Path) -> str:
    return runpy.run_path(str(package / "_version.py"))["digest_code"]()


def test_version_flag_prints_version_and_code_digest(capsys: pytest.CaptureFixture[str]) -> None:
    with pytest.raises(SystemExit, match="0"):
        build_parser().parse_args(["--version"])
    assert capsys.readouterr().out == f"map-reduce {VERSION} (code {digest_code()})\n"


@pytest.mark.long
def test_wheel_built_by_up_has_same_digest_as_checkout(tmp_path: Path) -> None:
    with zipfile.ZipFile(
        wheels._write_wheel(tmp_path / "a.whl", wheels._list_library_files())
    ) as wheel:
        wheel.extractall(tmp_path)
    assert digest_in(tmp_path / "map_reduce") == digest_code()


def test_code_digest_depends_only_on_source_files(tmp_path: Path) -> None:
    shutil.copy(_version.__file__, tmp_path)
    source = tmp_path / "part/a.py"
    source.parent.mkdir()
    source.write_text("x = 1")
    first = digest_in(tmp_path)
    for name in ("_kernel.so", "part/a.pyc", "part/a.py~", "part/.#a.py"):
        (tmp_path / name).write_text("other")
    assert digest_in(tmp_path) == first
    source.write_text("x = 2")
    edited = digest_in(tmp_path)
    source.rename(tmp_path / "part/b.py")
    assert len({first, edited, digest_in(tmp_path)}) == 3


def check(*builds: tuple[str, str]) -> doctor.CheckResult:
    members = [Member(Address("host", port), 1) for port in range(1, len(builds) + 1)]
    [result] = doctor._check_builds(
        (
            NodeStatus(member, 1, 1, 0, 0, 0, (), None, (), "3", version, code_digest=digest)
            for member, (version, digest) in zip(members, builds, strict=True)
        ),
        "up",
    )
    return result


def test_doctor_lists_nodes_with_different_code() -> None:
    result = check(("0.4.0", "aa"), ("0.4.0", "bb"), ("0.4.0", "aa"))
    assert result.status == 1
    assert "0.4.0 (code aa) on host:1, host:3\n" in result.text
    assert result.text.endswith("0.4.0 (code bb) on host:2")


def test_doctor_lists_builds_in_numeric_order() -> None:
    result = check(("0.10.0", "aa"), ("0.9.0", "bb"))
    assert [line.split()[0] for line in result.text.splitlines()[1:]] == ["0.9.0", "0.10.0"]


def test_package_versions_are_listed_in_numeric_order() -> None:
    nodes = {
        Member(Address("host", port), 1): {"rates": version}
        for port, version in enumerate(["0.10.0", "0.9.0+cpu", "0.9.0", ""], start=1)
    }
    [message] = describe_versions({}, nodes, "your script")
    assert re.findall(r"host:(\d)", message) == ["4", "3", "2", "1"]


def test_doctor_reports_code_mismatch_between_client_and_nodes() -> None:
    same, other = map(check, [(VERSION, digest_code()), (VERSION, "aa")])
    assert [(each.status, each.is_note) for each in (same, other)] == [(0, False), (0, True)]
    assert "(code aa), and this machine has" in other.text
    assert "run `map-reduce up`" in other.text


def test_node_computes_code_digest_at_startup(monkeypatch):
    ring = MemoryRing(1)
    try:
        monkeypatch.setattr(node, "digest_code", lambda: "read late")
        assert ring.nodes[0]._status().code_digest == digest_code()
    finally:
        ring.close()
