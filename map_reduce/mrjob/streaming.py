"""Runs shell commands as mapper and reducer, as Hadoop streaming does.

The command::

    map-reduce run access.tsv --mapper 'cut -f1' --reducer 'uniq -c'

produces the same output as ``cut -f1 access.tsv | sort | uniq -c``, but runs the mapper on all
workers. Lines with the same key, which is the text before the first tab, are passed to the reducer
consecutively.
"""

from __future__ import annotations

import codecs
import math
import os
import shlex
import sys
from argparse import Namespace
from collections.abc import Iterable

from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ConfigError, escape_controls
from map_reduce.mrjob.job import MRJob
from map_reduce.mrjob.runner import MRJobRunner
from map_reduce.mrjob.step import MRStep

COMMANDS = ("mapper", "combiner", "reducer")

ACCEPTED_FLAGS = {*COMMANDS, "many_reducers", "files", "address", "certs_folder", "output"}
ACCEPTED_FLAGS |= {"on", "task_timeout"}
"""The ``map-reduce run`` options that a streaming job accepts."""


DEFAULTS = (None, False, "utf-8", "lines", "fail")
"""The default values of the options that a streaming job does not accept."""


class StreamingJob(MRJob):
    """An ``MRJob`` whose mapper, combiner and reducer are shell commands."""

    def configure_args(self) -> None:
        """Define an option for each command."""
        super().configure_args()
        for role in COMMANDS:
            self.add_passthru_arg(f"--{role}-command")

    def steps(self) -> list[MRStep]:
        """Return a single step that runs the commands from the options."""
        commands = {f"{role}_cmd": getattr(self.options, f"{role}_command") for role in COMMANDS}
        return [MRStep(**{**commands, "mapper_cmd": commands["mapper_cmd"] or "cat"})]


def run_commands(options: Namespace) -> None:
    """Implement ``map-reduce run`` with ``--mapper`` or ``--reducer``.

    Raises:
        ConfigError: an option applies only to jobs with Python functions.
        MapReduceError: the job failed.
    """
    for name, value in vars(options).items():
        if name not in {*ACCEPTED_FLAGS, "command"} and value not in DEFAULTS:
            raise ConfigError(
                f"--{name.replace('_', '-')} works only with functions; --mapper, --combiner and "
                "--reducer are commands that read and write lines"
            )
    arguments = [*options.files, "--quiet", "--no-conf"]
    for role in COMMANDS:
        if command := getattr(options, role):
            arguments.append(f"--{role}-command={command}")
    if not options.many_reducers:
        arguments += ["-D", "mapreduce.job.reduces=1"]
    if options.task_timeout is not None:
        timeout_ms = 0 if options.task_timeout == math.inf else round(options.task_timeout * 1000)
        arguments += ["-D", f"mapreduce.task.timeout={timeout_ms}"]
    if options.output is not None:
        arguments.append(f"--output-dir={options.output}")
    with ServerInterface(options.address, certs=options.certs_folder) as server:
        if not server.runs_here:
            arguments += [f"--files={path}" for path in named_files(options)]
        job = StreamingJob(arguments)
        with MRJobRunner(job, server) as runner:
            runner.run()
            if options.output is None:
                _print_output(runner.cat_output())


def _print_output(chunks: Iterable[bytes]) -> None:
    """Print the output unchanged, but escape its control characters for a terminal."""
    if sys.stdout.isatty():
        texts = codecs.iterdecode(chunks, "utf-8", "backslashreplace")
        chunks = (escape_controls(text).encode() for text in texts)
    sys.stdout.buffer.writelines(chunks)


def named_files(options: Namespace) -> Iterable[str]:
    """Yield ``path#name`` for each file that the commands mention, so that it can be uploaded.

    Only files within the current folder are included.
    """
    commands = [command for role in COMMANDS if (command := getattr(options, role))]
    words = {os.path.normpath(word) for command in commands for word in shlex.split(command)}
    for word in sorted(words):
        if os.path.isfile(word) and not word.startswith(("/", "..")):
            yield f"{word}#{word}"
