"""Unreadable and changing input files, on an embedded node and on a ring of processes."""

from __future__ import annotations

import gzip
import os
import threading
import zipfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from expected_warnings import warns_of_skipped

from map_reduce import Files, Options, ServerInterface
from map_reduce.errors import BadRecordsError, InputError
from map_reduce.session.local_cluster import LocalCluster

pytestmark = pytest.mark.long


def words(number: int, line: str) -> list[tuple[str, int]]:
    return [(word, 1) for word in line.split()]


def total(word: str, ones: list[int]) -> int:
    return sum(ones)


@pytest.fixture(params=["embedded", "ring"])
def anywhere(
    request: pytest.FixtureRequest, server: ServerInterface, local_cluster: LocalCluster
) -> Iterator[ServerInterface]:
    if request.param == "embedded":
        yield server
        return
    with ServerInterface(str(local_cluster.nodes[0].address), quiet=True) as ring:
        yield ring


@pytest.fixture
def logs(tmp_path: Path) -> Path:
    for number in range(30):
        (tmp_path / f"{number:02}.log").write_text("good line\n" * 3)
    (tmp_path / "30.log").write_bytes(gzip.compress(b"good line\n" * 3))
    (tmp_path / "31.log").write_bytes("good line\r\n".encode("utf-16") * 1)
    return tmp_path


@pytest.mark.long
@pytest.mark.parametrize("how", [{}, {"sort": True}])
def test_unreadable_files_are_skipped_and_listed(
    anywhere: ServerInterface, logs: Path, how: dict[str, Any]
) -> None:
    (logs / "40.log").symlink_to("nowhere")
    packed = gzip.compress(b"good line\n" * 3 + os.urandom(5000).hex().encode())
    (logs / "41.log").write_bytes(packed[:-999])
    (logs / "42.log").write_bytes(b"PK\3\4 no archive")
    with open(os.fsencode(logs) + b"/4\xff.log", "w") as file:
        file.write("unnamed")
    pattern = str(logs / "*.log")
    with pytest.raises(InputError):
        anywhere.startup(pattern, words, total, **how).result()
    with pytest.raises(BadRecordsError):
        anywhere.startup(
            pattern, words, total, options=Options(on_bad_record="skip:3"), **how
        ).result()
    job = anywhere.startup(pattern, words, total, options=Options(on_bad_record="skip"), **how)
    with warns_of_skipped("4 bad records"):
        assert job.result() == {"good": 97, "line": 97}
    skipped = sorted((os.path.basename(where), error) for where, _, error in job.skipped)
    assert [name for name, _ in skipped] == [
        "40.log",
        "41.log, from line 4 on",
        "42.log",
        "4\\xff.log",
    ]
    for (_, error), says in zip(
        skipped,
        ("link to 'nowhere'", "damaged gzip", "damaged zip", "not valid UTF-8"),
        strict=True,
    ):
        assert says in error


@pytest.mark.parametrize("damage_at", [-33, 5, 300], ids=["header", "begin", "middle"])
def test_corrupt_archive_member_is_skipped_and_other_members_are_read(
    anywhere: ServerInterface, tmp_path: Path, damage_at: int
) -> None:
    path = tmp_path / "logs.zip"
    with zipfile.ZipFile(path, "w", zipfile.ZIP_DEFLATED) as archive:
        for name in ("one", "two", "three"):
            archive.writestr(name, "".join(f"{name} {number}\n" for number in range(2000)))
    data = bytearray(path.read_bytes())
    begin = data.find(b"two") + 3 + damage_at
    data[begin : begin + 40] = bytes(40)
    path.write_bytes(data)
    job = anywhere.startup(
        path, lambda _, line: [(line.split()[0], 1)], total, options=Options(on_bad_record="skip")
    )
    with warns_of_skipped("1 bad record"):
        assert job.result() == {"one": 2000, "three": 2000}
    assert [where for where, *_ in job.skipped] == [f"{path}/two"]


@pytest.mark.long
def test_growing_log_file_is_read_consistently(anywhere: ServerInterface, tmp_path: Path) -> None:
    log = tmp_path / "access.log"
    log.write_text("GET /page\n" * 200_000)
    ended, grown = threading.Event(), threading.Event()

    def write() -> None:
        with log.open("a") as file:
            while not ended.wait(0.005):
                file.write("GET /new\n" * 99)
                file.flush()
                grown.set()

    writer = threading.Thread(target=write)
    writer.start()
    try:
        assert grown.wait(60)
        for _ in range(3):
            counts = anywhere.startup(str(log), words, total).result()
            assert counts["/page"] == 200_000
            assert counts["GET"] == 200_000 + counts["/new"]
    finally:
        ended.set()
        writer.join()


@pytest.mark.long
def test_explain_and_dataset_accept_same_files_as_job(
    anywhere: ServerInterface, logs: Path
) -> None:
    files = Files(logs / "31.log", logs / "30.log")
    assert "2 splits" in str(anywhere.explain(files, words, total))
    with anywhere.dataset(files) as stored:
        assert anywhere.startup(stored, words, total).result() == {"good": 4, "line": 4}
