"""Runs shell commands as mapper and reducer, as Hadoop streaming does."""

from __future__ import annotations

import sys
from argparse import Namespace

from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ConfigError
from map_reduce.mrjob.job import MRJob
from map_reduce.mrjob.runner import COMMANDS, MRJobRunner, named_files
from map_reduce.mrjob.step import MRStep

TAKEN = {*COMMANDS, "many_reducers", "files", "address", "certs_folder", "output"}
TAKEN |= {"on", "task_timeout"}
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
        if name not in {*TAKEN, "command"} and value not in DEFAULTS:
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
        arguments += ["-D", f"mapreduce.task.timeout={round(options.task_timeout * 1000)}"]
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
