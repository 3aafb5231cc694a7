"""Runs shell commands as mapper and reducer, as Hadoop streaming does.

The command::

    map-reduce run access.tsv --mapper 'cut -f1' --reducer 'uniq -c'

gives the output of ``cut -f1 access.tsv | sort | uniq -c``, with the mapper on all workers. The
reducer gets lines that are equal up to their first tab one after another.
"""

from __future__ import annotations

import math
import os
import shlex
import sys
from argparse import Namespace
from collections.abc import Iterable

from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.mrjob.job import MRJob
from map_reduce.mrjob.runner import MRJobRunner
from map_reduce.mrjob.step import MRStep

COMMANDS = ("mapper", "combiner", "reducer")

ACCEPTED_FLAGS = {*COMMANDS, "many_reducers", "files", "address", "certs_folder", "output"}
ACCEPTED_FLAGS |= {"on", "task_timeout"}
"""The flags for such a job."""


DEFAULTS = (None, False, "utf-8", "lines", "fail")
"""The default values of all other flags."""


class StreamingJob(MRJob):
    """A job whose functions are commands."""

    def configure_args(self) -> None:
        """Define an option for each command."""
        super().configure_args()
        for role in COMMANDS:
            self.add_passthru_arg(f"--{role}-command")

    def steps(self) -> list[MRStep]:
        """A single step with these commands."""
        commands = {f"{role}_cmd": getattr(self.options, f"{role}_command") for role in COMMANDS}
        return [MRStep(**{**commands, "mapper_cmd": commands["mapper_cmd"] or "cat"})]


def run_commands(options: Namespace) -> None:
    """Carry out ``map-reduce run`` with ``--mapper`` or ``--reducer``.

    Raises:
        ConfigError: a flag is only for other jobs.
        MapReduceError: as for any job.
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
                for chunk in runner.cat_output():
                    sys.stdout.buffer.write(chunk)


def named_files(options: Namespace) -> Iterable[str]:
    """Scripts and other files below this folder that the commands name: nodes need them too."""
    texts = [text for role in COMMANDS if (text := getattr(options, role))]
    words = {os.path.normpath(word) for text in texts for word in shlex.split(text)}
    for word in sorted(words):
        if os.path.isfile(word) and not word.startswith(("/", "..")):
            yield f"{word}#{word}"
