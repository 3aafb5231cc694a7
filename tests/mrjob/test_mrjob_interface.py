"""Every documented name of mrjob 0.7.4 either works or is explicitly rejected."""

from __future__ import annotations

import gzip
import importlib
import io
import os
import sys
import zipfile
from datetime import timedelta

import pytest

from map_reduce.errors import ConfigError
from map_reduce.mrjob import MRJob, MRStep, compat, conf, parse, step, util
from map_reduce.mrjob.job import UsageError

JSON_KINDS = ("", "Standard", "Simple", "Rapid", "Ultra")
PROTOCOLS = [*(f"{kind}JSON" for kind in JSON_KINDS), "Pickle", "Repr", "Raw", "Text", "Bytes"]
NAMES = {
    "job": "MRJob UsageError",
    "job:MRJob": """
        steps run run_job execute make_runner parse_output set_up_logging mr_job_script sandbox
        run_mapper run_combiner run_reducer run_spark spark_args map_pairs combine_pairs
        reduce_pairs increment_counter set_status configure_args load_args add_file_arg
        add_passthru_arg pass_arg_through is_task input_protocol internal_protocol output_protocol
        pick_protocols hadoop_input_format hadoop_output_format libjars partitioner archives dirs
        files jobconf sort_values stdin stdout stderr INPUT_PROTOCOL INTERNAL_PROTOCOL
        OUTPUT_PROTOCOL HADOOP_INPUT_FORMAT HADOOP_OUTPUT_FORMAT LIBJARS PARTITIONER ARCHIVES DIRS
        FILES JOBCONF SORT_VALUES""",
    "step": "MRStep StepFailedException INPUT OUTPUT GENERIC_ARGS",
    "protocol": " ".join(f"{name}Protocol {name}ValueProtocol" for name in PROTOCOLS),
    "runner:MRJobRunner": """
        run cat_output cleanup counters get_opts get_job_key get_output_dir get_hadoop_version""",
    "filesystem:Filesystem": "can_handle_path cat du exists join ls md5sum mkdir put rm touchz",
    "cat": "bunzip2_stream decompress gunzip_stream is_compressed to_chunks",
    "compat": """
        jobconf_from_dict jobconf_from_env map_version translate_jobconf translate_jobconf_dict
        translate_jobconf_for_all_versions uses_yarn version_gte""",
    "conf": """
        ClearedValue find_mrjob_conf load_opts_from_mrjob_conf load_opts_from_mrjob_confs
        dump_mrjob_conf combine_cmds combine_dicts combine_envs combine_jobconfs combine_lists
        combine_local_envs combine_opts combine_path_lists combine_paths combine_values""",
    "parse": "is_s3_uri is_uri parse_mr_job_stderr parse_s3_uri to_uri urlparse",
    "util": """
        NullHandler cmd_line expand_path file_ext log_to_null log_to_stream random_identifier
        safeeval save_current_environment save_cwd save_sys_path save_sys_std shlex_split
        strip_microseconds to_lines unarchive unique which zip_dir""",
}


class Sums(MRJob):
    def mapper(self, _, word):
        yield word, 1

    def reducer(self, word, ones):
        yield word, sum(ones)

    combiner = reducer


@pytest.mark.parametrize("place", NAMES)
def test_documented_mrjob_names_exist(place):
    module, _, kind = place.partition(":")
    owner = importlib.import_module(f"map_reduce.mrjob.{module}")
    owner = getattr(owner, kind) if kind else owner
    assert [name for name in NAMES[place].split() if not hasattr(owner, name)] == []


@pytest.mark.parametrize("name", ["JarStep", "SparkStep", "SparkJarStep", "SparkScriptStep"])
def test_unsupported_step_types_are_rejected(name):
    with pytest.raises(ConfigError, match=f"{name} needs"):
        getattr(step, name)("a")


def test_unsupported_or_misordered_calls_are_rejected():
    with pytest.raises(ConfigError, match="needs Spark"):
        Sums([]).run_spark(0)
    with pytest.raises(UsageError, match="in a task"):
        Sums(["--mapper"]).make_runner()
    with pytest.raises(ValueError, match="no step 1"):
        Sums([]).map_pairs([], step_num=1)
    with pytest.raises(ValueError, match=r"call run\(\) first"):
        [*Sums(["--no-conf"]).make_runner().cat_output()]


def test_single_tasks_process_pairs_and_files(tmp_path):
    job = Sums([])
    pairs = job.map_pairs([(None, "a"), (None, "a"), (None, "b")])
    assert [*job.reduce_pairs(job.combine_pairs(pairs))] == [("a", 2), ("b", 1)]
    (tmp_path / "a.gz").write_bytes(gzip.compress(b"x\n"))
    job = Sums(["--mapper", str(tmp_path / "a.gz")]).sandbox()
    job.execute()
    assert job.stdout.getvalue() == b'"x"\t1\n'


def test_options_can_be_abbreviated():
    class OneFile(Sums):
        def files(self):
            return "a.txt"

        def dirs(self):
            return None

    line = "--no-conf --file b --output=o --cmdenv A=1 -D x=2 --instance-t large in"
    job = OneFile(line.split())
    assert (job.options.args, job.options.output_dir) == (["in"], "o")
    assert (job.options.cmdenv, job.options.jobconf) == ({"A": "1"}, {"x": "2"})
    assert job._mrjob.foreign_options == ["--instance-type"]
    opts = job.make_runner().get_opts()
    assert (opts["upload_files"], opts["upload_dirs"]) == (["a.txt", "b"], [])


def test_runner_filesystem_supports_standard_operations(tmp_path):
    fs = Sums(["--no-conf"]).make_runner().fs
    folder = fs.join(str(tmp_path), "a", "b")
    fs.mkdir(folder)
    (tmp_path / "x").write_bytes(packed := gzip.compress(b"text"))
    fs.put(str(tmp_path / "x"), f"{folder}/1.gz")
    fs.touchz(f"{folder}/2")
    assert [*fs.ls(f"{tmp_path}/a*")] == [f"{folder}/1.gz", f"{folder}/2"]
    assert ([*fs.cat(folder)], fs.du(folder)) == ([b"text", b""], len(packed))
    assert fs.md5sum(f"{folder}/2").startswith("d41d8cd9")
    with pytest.raises(OSError, match="not empty"):
        fs.touchz(f"{folder}/1.gz")
    fs.rm(f"{tmp_path}/a*")
    assert (fs.exists(folder), fs.exists(f"file://{tmp_path}/x")) == (False, True)


def test_step_descriptions_and_failure_messages_match_mrjob():
    assert MRStep(reducer_cmd=["grep", "a b"]).description(1) == {
        "type": "streaming",
        "reducer": {"type": "command", "command": "grep 'a b'"},
    }
    assert (
        str(step.StepFailedException("why", step_num=0, num_steps=2)) == "Step 1 of 2 failed: why"
    )
    assert str(step.StepFailedException(step_num=0, last_step_num=2)) == "Steps 1-3 failed"


def test_hadoop_version_and_uri_helpers_work():
    assert [*map(compat.uses_yarn, ("0.20", "0.23.1", "1.2", "2.10"))] == [False, True, False, True]
    assert compat.map_version("2.10", {"2.9": "a", "3": "b", "1": "c"}) == "a"
    assert compat.translate_jobconf_dict({"user.name": 1}, "2.7") == {
        "user.name": 1,
        "mapreduce.job.user.name": 1,
    }
    assert parse.parse_s3_uri("s3n://b/k/") == ("b", "k/")
    assert (parse.is_s3_uri("gs://b/k"), parse.to_uri("/a b")) == (False, "file:///a%20b")


def test_options_are_combined_dumped_and_loaded(tmp_path):
    assert conf.combine_jobconfs({"a": True, "b": 1}, None, {"b": None}) == {"a": "true"}
    assert conf.combine_envs({"PATH": "a"}, None, {"PATH": "b"}) == {"PATH": "b:a"}
    opts = {"x": "a", "y": 1}, {"x": conf.ClearedValue("b")}, {"x": ["c"], "y": None}
    assert conf.combine_opts({"x": conf.combine_lists}, *opts) == {"x": ["b", "c"], "y": 1}
    assert conf.combine_cmds("a", "b 'c d'", None) == ["b", "c d"]
    path = str(tmp_path / "conf")
    with open(path, "w") as file:
        conf.dump_mrjob_conf({"runners": {"local": {"label": "x"}}}, file)
    assert conf.load_opts_from_mrjob_conf("local", path) == [(path, {"label": "x"})]


def test_util_module_helpers_work(tmp_path):
    before = os.getcwd(), [*sys.path], sys.stdout
    with util.save_cwd(), util.save_sys_path(), util.save_sys_std():
        os.chdir(tmp_path)
        sys.path.append("x")
        sys.stdout = io.StringIO()
    assert (os.getcwd(), sys.path, sys.stdout) == before
    assert util.safeeval("set(range(n))", {"n": 1}) == {0}
    assert util.strip_microseconds(timedelta(seconds=1.5)) == timedelta(seconds=1)
    assert [*util.to_lines([b"a", b"", b"b"])] == [b"a", b"b"]
    (tmp_path / "a").write_text("")
    util.zip_dir(str(tmp_path), str(tmp_path / "z"), prefix="in")
    with zipfile.ZipFile(tmp_path / "z") as packed:
        assert packed.namelist() == ["in/a"]
