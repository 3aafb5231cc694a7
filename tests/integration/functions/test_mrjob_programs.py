"""Programs written for mrjob run on workers, and give the results that they give with mrjob."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import time
import zipfile
from pathlib import Path

import mrjob_programs as programs
import pytest

from map_reduce.cli.entry_point import main
from map_reduce.errors import ConfigError, InputMissingError, MapError, OutputError
from map_reduce.mrjob.runner import MRJobRunner
from map_reduce.mrjob.step import StepFailedException

pytestmark = pytest.mark.long

TEXTS = {"one.txt": "a b\nb c\n", "two.txt": "b\nc a\na\n"}


@pytest.fixture
def texts(working_folder):
    """Write two input files to the working directory, and return their names."""
    for name, text in TEXTS.items():
        (working_folder / name).write_text(text)
    return [*TEXTS]


@pytest.fixture
def run(server):
    """Return a function that runs a program on the shared node, and returns its output as text."""

    def run(program, *arguments, **streams):
        job = program([*arguments])
        if streams:
            job.sandbox(**streams)
        with MRJobRunner(job, server) as runner:
            runner.run()
            return b"".join(runner.cat_output()).decode()

    return run


@pytest.mark.parametrize(
    ("program", "arguments", "output"),
    [
        (programs.WordCount, [], '"a"\t3\n"b"\t3\n"c"\t2\n'),
        (programs.LinesOfFiles, [], '"one.txt"\t2\n"two.txt"\t3\n'),
        (programs.Grep, ["-e", "c"], "b c\nc a\n"),
        (programs.Grep, ["-e", "nothing"], ""),
        (programs.Filtered, [], '"a"\t2\n'),
        (programs.Commands, [], "      3 a\n      3 b\n      2 c\n"),
        (programs.Sizes, [], '"one.txt"\t8\n"two.txt"\t8\n'),
        (programs.LastReducer, [], '"keys"\t5\n'),
        (programs.Lines, [], "lines\t5\n"),
    ],
    ids=lambda value: getattr(value, "__name__", None),
)
def test_programs_produce_expected_output(run, texts, program, arguments, output):
    assert run(program, *arguments, *texts) == output


@pytest.mark.slow
def test_multi_step_program_uses_options_files_and_protocols(
    run, texts, working_folder, monkeypatch
):
    monkeypatch.setattr(
        programs.MostUsedWord, "files", lambda self: [str(working_folder / "stop_words.txt")]
    )
    (working_folder / "stop_words.txt").write_text("b")
    assert run(programs.MostUsedWord, *texts) == '"a"\n'
    (working_folder / "others.txt").write_text("a b")
    assert run(programs.MostUsedWord, *texts, "--stop-words", "others.txt") == '"c"\n'
    (working_folder / "long.txt").write_text("aa bbb bbb c c c")
    assert run(programs.MostUsedWord, "long.txt", "--shortest=2") == '"bbb"\n'


def test_reducer_receives_values_in_order(run, texts):
    lines = [b"x 1\n", b"y 3\n"]
    assert run(programs.Shares, stdin=lines) == '"x"\t0.25\n"y"\t0.75\n'


def test_non_utf8_lines_are_passed_to_mapper(run, working_folder):
    path = working_folder / "mixed.txt"
    path.write_bytes("é\n".encode() + b"\xe9\n")
    assert run(programs.WordCount, str(path)) == '"\\u00e9"\t2\n'


def test_folders_globs_and_file_urls_are_accepted_as_input(run, texts, working_folder):
    whole = run(programs.WordCount, *texts)
    assert run(programs.WordCount, str(working_folder)) == whole
    assert run(programs.WordCount, "*.txt") == whole
    assert run(programs.WordCount, *(f"file://{working_folder}/{name}" for name in texts)) == whole
    with pytest.raises(InputMissingError, match="no-such"):
        run(programs.WordCount, "no-such.txt")


def test_output_dir_receives_results_and_must_be_empty(run, server, texts, working_folder):
    job = programs.WordCount([*texts, "--output-dir", "out"])
    with MRJobRunner(job, server) as runner:
        runner.run()
        pairs = dict(job.parse_output(runner.cat_output()))
    assert pairs == {"a": 3, "b": 3, "c": 2}
    assert (working_folder / "out" / "part-00000").read_text() == '"a"\t3\n"b"\t3\n"c"\t2\n'
    with pytest.raises(OutputError, match="out"):
        run(programs.WordCount, *texts, "--output-dir", "out")


class SetUp(programs.WordCount):
    """A job that reports the effects of its setup commands."""

    def mapper_init(self):
        # This module comes from an uploaded archive.
        from of_setup import MARK

        self.mark = MARK

    def mapper(self, _, line):
        yield [self.mark, os.environ["MARK"], time.strftime("%Z", time.localtime(0))], 1


def test_setup_commands_run_before_tasks(run, texts, working_folder):
    with zipfile.ZipFile(working_folder / "lib.zip", "w") as packed:
        packed.writestr("inner/of_setup.py", "MARK = 'archive'")
    (working_folder / "mark").write_text("#!/bin/sh\necho of a script")
    (working_folder / "conf.json").write_text(
        json.dumps(
            {
                "runners": {
                    "inline": {
                        "setup": ["export PYTHONPATH=lib.zip#/inner:$PYTHONPATH"],
                        "cmdenv": {"TZ": "XYZ0"},
                    }
                }
            }
        )
    )
    more = "-c", "conf.json", "--setup", "mark# >told; export MARK=$(cat told)' mark#'"
    assert run(SetUp, *texts, *more) == '["archive", "of a script mark#", "XYZ"]\t5\n'
    with pytest.raises(ConfigError, match="exited with status 3: no luck"):
        run(SetUp, *texts, "--setup", "echo no luck; exit 3")


class Counting(programs.WordCount):
    """A job that increments a counter and sets its status."""

    def mapper(self, _, line):
        self.increment_counter("lines, all", "of files", 2)
        self.set_status("mapping")
        yield line, 1


def test_counters_are_reported_per_step(server, texts):
    with MRJobRunner(Counting(texts), server) as runner:
        runner.run()
        assert runner.counters() == [{"lines; all": {"of files": 10}}]


def test_errors_name_the_line_and_keep_their_type(run, working_folder):
    path = working_folder / "lines.txt"
    path.write_text("a\n\n")
    with pytest.raises(ZeroDivisionError) as raised:
        run(programs.Fails, str(path))
    assert isinstance(raised.value, MapError)
    assert isinstance(raised.value, StepFailedException)
    assert f"line 2 of {path}" in str(raised.value)


def test_failing_command_is_reported_with_its_output(run, texts):
    class Broken(programs.Commands):
        def mapper_cmd(self):
            return "cat > /dev/null; echo no such thing >&2; exit 3"

    with pytest.raises(RuntimeError, match="exited with status 3: no such thing"):
        run(Broken, *texts)


def test_program_runs_as_script_with_stdin_and_hadoop_options(texts, working_folder):
    source = Path(programs.__file__).read_text(encoding="utf-8")
    script = working_folder / "script.py"
    script.write_text(f"{source}\n\nif __name__ == '__main__':\n    WordCount.run()\n")
    done = subprocess.run(
        [sys.executable, str(script), "-r", "local", "--num-cores=1", "--region", "x", "-"],
        input="a b a",
        capture_output=True,
        text=True,
        timeout=60,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[3])},
    )
    assert done.stdout == '"a"\t2\n"b"\t1\n', done.stderr
    assert "ignored options of Hadoop, EMR or Dataproc: --region" in done.stderr


@pytest.mark.slow
def test_programs_run_on_a_ring(local_cluster, texts, working_folder, monkeypatch):
    """Auxiliary files and the inputs of ``mapper_raw`` must be uploaded to the ring."""
    address = str(local_cluster.nodes[0].address)
    monkeypatch.setattr(
        programs.MostUsedWord, "files", lambda self: [str(working_folder / "stop_words.txt")]
    )
    (working_folder / "stop_words.txt").write_text("b")
    for program, output in ((programs.MostUsedWord, "a"), (programs.Sizes, "one.txt")):
        job = program([*texts, "-r", address, "-q"])
        with job.make_runner() as runner:
            runner.run()
            assert json.dumps(output) in b"".join(runner.cat_output()).decode()


def test_hadoop_runner_is_rejected_without_cluster(texts):
    job = programs.WordCount([*texts, "-r", "hadoop", "-q"])
    with job.make_runner() as runner, pytest.raises(ConfigError, match="-r hadoop needs a cluster"):
        runner.run()


def run_command(capfdbinary, *arguments):
    status = main(["run", *arguments])
    written = capfdbinary.readouterr()
    return status, written.out.decode(), written.err.decode()


def test_shell_commands_work_as_mapper_and_reducer(texts, capfdbinary):
    commands = ["--mapper", "tr ' ' '\\n'", "--reducer", "uniq -c"]
    status, output, _ = run_command(capfdbinary, *texts, *commands)
    assert (status, output) == (0, "      3 a\n      3 b\n      2 c\n")


def test_function_only_flags_are_rejected_with_shell_commands(texts, capfdbinary):
    for flags, expected in (
        (["--mapper", "cat", "--sort"], "--sort works only with functions"),
        (["--mapper", "cat", "--where", "line"], "--where works only with functions"),
    ):
        status, _, errors = run_command(capfdbinary, *texts, *flags)
        assert status == 2
        assert expected in errors
