"""Tests the worker-side code for mrjob programs, without starting a worker."""

from __future__ import annotations

import shutil
import tarfile
from itertools import chain

import pytest

from map_reduce.counters import counting
from map_reduce.errors import ConfigError, InputMissingError
from map_reduce.mrjob import MRJob, sinks
from map_reduce.mrjob.commands import ShellCommand
from map_reduce.mrjob.program import Program
from map_reduce.mrjob.sinks import BundleSink, CombinerSink
from map_reduce.mrjob.stages import run_stage
from map_reduce.mrjob.uploads import UploadedFiles


def through(command, lines):
    return [*run_stage(command, chain.from_iterable(map(command.feed, lines)))]


def test_command_handles_input_larger_than_pipe_buffer():
    lines = [b"%06d" % number for number in range(50_000)]
    assert through(ShellCommand("cat"), lines) == lines
    assert through(ShellCommand("tail -n 1"), lines) == lines[-1:]


def test_command_can_exit_before_reading_all_input():
    assert through(ShellCommand("head -n 1"), [b"a" * 100] * 10_000) == [b"a" * 100]


def test_command_reports_counters_via_hadoop_stderr_protocol(capfd):
    text = "cat; echo reporter:counter:a,b,2 >&2; echo reporter:status:here >&2; echo x >&2"
    with counting() as counted:
        assert through(ShellCommand(text), []) == []
    assert counted == {"a,b": 2}
    assert capfd.readouterr().err == "here\nx\n"


def test_nonzero_exit_status_is_allowed_only_for_filters():
    assert through(ShellCommand("grep a", may_fail=True), [b"b"]) == []
    with pytest.raises(RuntimeError, match=r"'grep a' exited with status 1: .*\|\| true"):
        through(ShellCommand("grep a"), [b"b"])


def test_map_only_output_keeps_line_order():
    bundles = BundleSink()
    given = []
    for place in range(2000):
        given += bundles.take([b"%0100d" % place] * (place % 2), place)
    given += bundles.end()
    assert 1 < len(given) < 10
    assert [place for place, _ in given] == sorted(place for place, _ in given)
    assert [int(line) for _, lines in given for line in lines] == [*range(1, 2000, 2)]


class Sums(MRJob):
    def combiner(self, key, values):
        yield key, sum(values)


@pytest.mark.parametrize("keys", [3, 1000])
def test_combiner_runs_when_pair_buffer_is_full(keys, monkeypatch):
    monkeypatch.setattr(sinks, "COMBINER_PAIRS_MAX", 100)
    sink = CombinerSink(Program(Sums, [], UploadedFiles(), {}), 0)
    given = []
    for number in range(3000):
        given += sink.take([b"%d\t1" % (number % keys)], None)
        assert sink._pairs <= 100
    given += sink.end()
    assert sum(int(value) for _, value in given) == 3000
    assert len(given) == 3 if keys == 3 else len(given) >= 1000


@pytest.fixture
def given(tmp_path):
    """A folder with a file, a folder and an archive."""
    folder = tmp_path / "given"
    (folder / "data" / "deep").mkdir(parents=True)
    (folder / "words.txt").write_text("a")
    (folder / "data" / "deep" / "b.txt").write_text("b")
    with tarfile.open(folder / "packed.tar.gz", "w:gz") as archive:
        archive.add(folder / "words.txt", "c.txt")
    return folder


@pytest.mark.parametrize("in_place", [True, False])
def test_uploaded_files_appear_in_working_folder(given, tmp_path, in_place):
    files = UploadedFiles(
        [f"{given}/words.txt"],
        [f"{given}/data"],
        [f"{given}/packed.tar.gz#packed"],
        [f"{given}/words.txt#other.txt"],
        in_place=in_place,
    )
    if not in_place:
        shutil.rmtree(given)
    there = tmp_path / "there"
    there.mkdir()
    files.write_to_folder(there)
    assert files.places(there) == {f"{given}/words.txt#other.txt": str(there / "other.txt")}
    names = {"words.txt": "a", "data/deep/b.txt": "b", "packed/c.txt": "a", "other.txt": "a"}
    assert {name: (there / name).read_text() for name in names} == names


def test_missing_or_conflicting_upload_files_are_rejected(given):
    with pytest.raises(ConfigError, match="in the program's folder"):
        UploadedFiles([f"{given}/words.txt", f"{given}/data/deep/b.txt#words.txt"])
    with pytest.raises(InputMissingError, match=r"no\.txt"):
        UploadedFiles([f"{given}/no.txt"])
