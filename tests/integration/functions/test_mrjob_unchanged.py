"""Programs that import mrjob run unmodified, and their tasks behave as they do under mrjob."""

from __future__ import annotations

import gzip
import os
import pickle
import subprocess
import sys
from pathlib import Path

import pytest
from waiting import take_time

from map_reduce.errors import MapError, OutputError
from map_reduce.mrjob import MRJob, MRStep
from map_reduce.mrjob.compat import jobconf_from_env
from map_reduce.mrjob.runner import MRJobRunner
from map_reduce.mrjob.step import StepFailedException

pytestmark = pytest.mark.long

PROJECT = {
    "installed/mrjob/__init__.py": "raise ImportError('this is the other mrjob')",
    "own/base.py": """
import mrjob.protocol
from mrjob.job import MRJob

class Base(MRJob):
    OUTPUT_PROTOCOL = mrjob.protocol.ReprProtocol

    def reducer(self, word, ones):
        yield word, sum(ones)
""",
    "own/count.py": """
import mrjob.util
from base import Base

class Count(Base):
    def mapper(self, _, line):
        from mrjob.compat import jobconf_from_env
        yield mrjob.util.file_ext(jobconf_from_env("map.input.file")), 1

    def reducer_final(self):
        yield "end", 0

if __name__ == "__main__":
    Count.run()
""",
    "own/check_count.py": """
import unittest
from count import Count

class Check(unittest.TestCase):
    def test_run(self):
        job = Count(["--no-conf", "-r", "inline", "../a.txt"])
        with job.make_runner() as runner:
            runner.run()
            self.assertEqual(dict(job.parse_output(runner.cat_output()))[".txt"], 2)

    def test_other_modules(self):
        with self.assertRaisesRegex(ImportError, "mrjob.emr is not supported"):
            import mrjob.emr
""",
    "a.txt": "a\nb\n",
}
COUNTED = "'.txt'\t2\n'end'\t0\n"


@pytest.fixture
def launch(tmp_path):
    for name, text in PROJECT.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    path = os.pathsep.join(map(str, [Path(__file__).parents[3], tmp_path / "installed"]))

    def launch(line, folder=""):
        done = subprocess.run(
            [sys.executable, "-m", "map_reduce.mrjob", *line.split()],
            cwd=tmp_path / folder,
            env={**os.environ, "PYTHONPATH": path},
            input="",
            capture_output=True,
            text=True,
            timeout=120,
        )
        assert done.returncode == 0, done.stderr
        return done

    return launch


def test_program_and_its_tests_run_unmodified(launch):
    assert launch("own/count.py --no-conf -r inline a.txt").stdout == COUNTED
    assert launch("own/count.py --no-conf -r inline").stdout == "'end'\t0\n"
    assert "Ran 2 tests" in launch("-m unittest check_count", "own").stderr


@pytest.mark.slow
def test_program_runs_unmodified_on_ring(launch, local_cluster):
    address = local_cluster.nodes[0].address
    assert launch(f"own/count.py --no-conf -r {address} a.txt").stdout == COUNTED


@pytest.fixture
def run(server, working_folder):
    """Return a function that writes input files, runs a program, and returns its output pairs."""

    def run(program, files, *arguments):
        for name, data in files.items():
            Path(name).write_bytes(data)
        job = program(["--no-conf", *files, *arguments])
        with MRJobRunner(job, server) as runner:
            runner.run()
            return [*job.parse_output(runner.cat_output())]

    return run


class Places(MRJob):
    def mapper_init(self):
        names = "task.partition", "map.input.start", "map.input.length"
        name = os.path.basename(jobconf_from_env("mapreduce.map.input.file"))
        yield name, [int(jobconf_from_env(f"mapreduce.{name}")) for name in names]

    def mapper(self, _, line):
        pass


def test_each_mapper_sees_partition_number_and_offset_of_its_file(run):
    files = {"a": b"", "b": b"x\n", "c.gz": gzip.compress(b""), "d": b"yy\n"}
    places = [("a", [0, 0, 0]), ("b", [1, 0, 2]), ("c.gz", [2, 0, 0]), ("d", [3, 0, 3])]
    assert run(Places, files) == places


def test_mapper_gets_correct_start_offset_when_task_is_divided(run):
    class Offsets(MRJob):
        def mapper_init(self):
            self.at = int(jobconf_from_env("mapreduce.map.input.start"))

        def mapper(self, _, line):
            take_time(0.1)
            yield self.at, line
            self.at += len(line) + 1

    lines = [b"%03d\n" % (4 * number) for number in range(12)]
    assert run(Offsets, {"a": b"".join(lines)}) == [(int(x), x[:3].decode()) for x in lines]


@pytest.mark.slow
@pytest.mark.parametrize("first", ["mapper", "reducer"])
@pytest.mark.parametrize("last", ["mapper_final", "combiner_final", "reducer_final"])
def test_steps_run_without_input(run, first, last):
    class Nothing(MRJob):
        def steps(self):
            return [MRStep(**{first: lambda *_: ()}), MRStep(**{last: lambda: [("n", 0)]})]

    assert run(Nothing, {"a": b""}) == [("n", 0)]


def test_combiner_runs_per_mapper_when_step_has_no_reducer(run):
    class Peaks(MRJob):
        def mapper(self, _, line):
            yield "peak", int(line)

        def combiner(self, name, numbers):
            yield name, max(numbers)

    assert run(Peaks, {"a": b"3\n8\n", "b": b"5\n1\n"}) == [("peak", 8), ("peak", 5)]


def test_many_pairs_of_one_line_keep_their_order(run):
    class Many(MRJob):
        def mapper(self, _, line):
            return ((number, "x" * 100) for number in range(3000))

    assert [key for key, _ in run(Many, {"a": b"x\n"})] == [*range(3000)]


def test_overridden_map_pairs_and_reduce_pairs_are_called(run):
    class Overrides(MRJob):
        def mapper(self, _, line):
            yield line, 1

        def reducer(self, word, ones):
            yield word, sum(ones)

        def map_pairs(self, pairs, step_num=0):
            return super().map_pairs(((key, line.upper()) for key, line in pairs), step_num)

        def reduce_pairs(self, pairs, step_num=0):
            return ((word, -count) for word, count in super().reduce_pairs(pairs, step_num))

    assert run(Overrides, {"a": b"a\nb\nA\n"}) == [("A", -2), ("B", -1)]


@pytest.mark.slow
@pytest.mark.real_time("a pause between two counts would meet the time limit")
def test_counter_increments_reset_task_timeout(run):
    class Slow(MRJob):
        def mapper(self, _, line):
            for _ in range(40):
                take_time(0.1)
                self.increment_counter(group="a", counter="b")
            yield line, 1

    assert run(Slow, {"a": b"x\n"}, "-D", "mapreduce.task.timeout=2500") == [("x", 1)]


def test_uploaded_files_are_executable(run):
    class Tool(MRJob):
        def mapper(self, _, line):
            yield subprocess.check_output("./tool.sh", text=True), 1

    Path("tool.sh").write_text("#!/bin/sh\nprintf ran")
    assert run(Tool, {"a": b"x\n"}, "--files", "tool.sh") == [("ran", 1)]
    assert not os.access("tool.sh", os.X_OK)


def test_a_failure_names_its_step(run):
    class Fails(MRJob):
        def steps(self):
            return [MRStep(mapper=lambda _, x: [(x, 0)]), MRStep(mapper=lambda x, n: {}[x])]

    with pytest.raises(StepFailedException) as raised:
        run(Fails, {"a": b"x\n"})
    error = pickle.loads(pickle.dumps(raised.value))
    assert (error.step_num, error.num_steps, type(error.original)) == (1, 2, KeyError)
    assert isinstance(error, MapError)
    assert isinstance(error, KeyError)


def test_local_runs_replace_only_their_own_output(tmp_path):
    def run():
        job = Places(["--no-conf", "-q", "-r", "local", "-o", str(tmp_path)]).sandbox()
        with job.make_runner() as runner:
            runner.run()

    (tmp_path / "part-00007").write_text("old")
    run()
    assert os.listdir(tmp_path) == ["part-00000"]
    (tmp_path / "notes").write_text("mine")
    with pytest.raises(OutputError, match="not empty"):
        run()
