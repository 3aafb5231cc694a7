"""Tests MRJob instances in-process: options, steps and support for users' unit tests."""

from __future__ import annotations

from io import BytesIO

import pytest

from map_reduce.errors import ConfigError
from map_reduce.mrjob import MRJob, MRStep
from map_reduce.mrjob.compat import jobconf_from_dict, jobconf_from_env, jobconf_to_env
from map_reduce.mrjob.options import check_foreign_options, parse_settings, split_paths
from map_reduce.mrjob.parse import parse_mr_job_stderr
from map_reduce.mrjob.step import JarStep
from map_reduce.mrjob.util import cmd_line, file_ext, to_lines


class Counts(MRJob):
    def configure_args(self):
        super().configure_args()
        self.add_passthru_arg("--least", type=int, default=0)
        self.add_file_arg("--database", action="append")

    def mapper(self, _, line):
        self.increment_counter("lines", "read, all")
        for word in line.split():
            yield word, 1

    def combiner(self, word, counts):
        yield word, sum(counts)

    def reducer_init(self):
        self.set_status("reducing")

    def reducer(self, word, counts):
        if (count := sum(counts)) >= self.options.least:
            yield word, count


def test_mapper_and_reducer_can_be_called_directly():
    job = Counts(["--least", "2"])
    assert [*job.mapper(None, "a b")] == [("a", 1), ("b", 1)]
    assert [*job.reducer("a", iter([1]))] == []


def test_tasks_run_in_a_sandbox():
    job = Counts([]).sandbox(stdin=BytesIO(b"a b\nb\n"))
    job.run_mapper()
    assert job.stdout.getvalue() == b'"a"\t1\n"b"\t1\n"b"\t1\n'
    told = parse_mr_job_stderr(job.stderr.getvalue())
    assert told == {"counters": {"lines": {"read; all": 2}}, "statuses": [], "other": []}
    for run in (job.run_combiner, job.run_reducer):
        job.sandbox(stdin=[b'"a"\t1\n', b'"b"\t1\n', b'"b"\t1\n'])
        run()
        assert job.stdout.getvalue() == b'"a"\t1\n"b"\t2\n'
    assert parse_mr_job_stderr(job.stderr.getvalue())["statuses"] == ["reducing"]


def test_command_line_options_select_single_task():
    job = Counts(["--reducer", "--step-num=0"]).sandbox(stdin=[b'"a"\t1\n'])
    assert job.is_task()
    job.execute()
    assert job.stdout.getvalue() == b'"a"\t1\n'


def test_options_can_be_interleaved_with_file_arguments():
    job = Counts(["a.txt", "--least=3", "b.txt", "--database", "x.db", "-D", "a.b=c"])
    assert job.options.args == ["a.txt", "b.txt"]
    assert (job.options.least, job.options.database) == (3, ["x.db"])
    with pytest.raises(ValueError, match="--least"):
        Counts(["--least", "many"])


def test_hadoop_options_are_reported_as_ignored_or_rejected():
    class Region(Counts):
        def configure_args(self):
            super().configure_args()
            self.add_passthru_arg("--zone")

    line = ["--region", "eu", "a.txt", "--pool-clusters", "--owner=me", "--zone", "1", "--region=x"]
    job = Region(line)
    assert (job.options.args, job.options.zone) == (["a.txt"], "1")
    told = check_foreign_options(job._mrjob.foreign_options)
    assert told.endswith(
        "ignored options of Hadoop, EMR or Dataproc: --region, --pool-clusters, --owner"
    )
    assert check_foreign_options([]) == ""
    with pytest.raises(ConfigError, match="--libjars is not supported"):
        check_foreign_options(Region(["--libjars", "a.jar"])._mrjob.foreign_options)
    with pytest.raises(ConfigError, match="write NAME=VALUE"):
        parse_settings(["a"], "--jobconf")
    assert split_paths(["a,b", "c"]) == ["a", "b", "c"]


def test_default_steps_are_built_from_defined_methods():
    job = Counts([])
    (step,) = job.steps()
    assert step == MRStep(
        mapper=job.mapper,
        combiner=job.combiner,
        reducer=job.reducer,
        reducer_init=job.reducer_init,
    )
    assert step.has("combiner")
    assert MRJob([]).steps() == []
    assert repr(MRStep(mapper_cmd="cat", jobconf={"a": 1})) == (
        "MRStep(mapper_cmd='cat', jobconf={'a': 1})"
    )


@pytest.mark.parametrize(
    ("given", "error"),
    [
        ({}, ValueError),
        ({"mapper": len, "mapper_cmd": "cat"}, ValueError),
        ({"mapper": len, "mapper_raw": len}, ValueError),
        ({"reducer_init": len, "reducer_cmd": "cat"}, ValueError),
        ({"maper": len}, TypeError),
    ],
)
def test_invalid_step_definitions_are_rejected(given, error):
    with pytest.raises(error):
        MRStep(**given)


def test_jar_steps_are_rejected():
    with pytest.raises(ConfigError, match="JarStep needs Hadoop"):
        JarStep(jar="a.jar")


def test_jobconf_is_found_by_old_or_new_hadoop_name(monkeypatch):
    for name, value in jobconf_to_env({"map.input.file": "a.txt", "x.y-z": 1}).items():
        monkeypatch.setenv(name, value)
    assert jobconf_from_env("mapreduce.map.input.file") == "a.txt"
    assert jobconf_from_env("map.input.file") == "a.txt"
    assert jobconf_from_env("x.y-z") == "1"
    assert jobconf_from_env("not.there", 5) == 5
    assert jobconf_from_dict({"mapred.reduce.tasks": 1}, "mapreduce.job.reduces") == 1


def test_to_lines_file_ext_and_cmd_line_work():
    assert [*to_lines([b"a\nb", b"c\n", b"d"])] == [b"a\n", b"bc\n", b"d"]
    assert [file_ext(name) for name in ("a.tar.gz", "x/.profile", "b")] == [".tar.gz", "", ""]
    assert cmd_line(["grep", "a b"]) == "grep 'a b'"
