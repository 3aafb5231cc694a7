"""Runs an mrjob program. Each step becomes a job that reads the previous step's output.

As on Hadoop, the output is written to files in a folder. This is either ``--output-dir`` or a
temporary folder that is deleted at the end of the runner's ``with`` block.
"""

from __future__ import annotations

import contextlib
import logging
import math
import os
import re
import shutil
import sys
import tempfile
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any, Protocol

from map_reduce.client.inputs.discovery.listing import local_path
from map_reduce.client.results.destinations import open_destination
from map_reduce.client.server_interface import ServerInterface
from map_reduce.errors import ConfigError, MapReduceError, with_type_of
from map_reduce.files import Files, WholeFiles
from map_reduce.job import Options
from map_reduce.mrjob.cat import to_chunks
from map_reduce.mrjob.compat import jobconf_from_dict, jobconf_to_env
from map_reduce.mrjob.conf import combine_jobconfs, combine_lists, merge_variables, read_conf
from map_reduce.mrjob.filesystem import Filesystem
from map_reduce.mrjob.input_files import NamedFile, find_input_files
from map_reduce.mrjob.instance import InstanceState
from map_reduce.mrjob.options import CLUSTERS, EMBEDDED, check_foreign_options, split_paths
from map_reduce.mrjob.program import Program
from map_reduce.mrjob.protocol import has_keys
from map_reduce.mrjob.setup_commands import SetupCommands
from map_reduce.mrjob.stages import SteppedJob
from map_reduce.mrjob.step import ROLES, MRStep, StepFailedException
from map_reduce.mrjob.tasks import (
    EmptyFileMapper,
    FileLineMapper,
    StepFunction,
    StepMapper,
    StepPlan,
    StepReducer,
    WholeFileMapper,
    concatenate_bundles,
    pair_key,
    to_uri,
)
from map_reduce.mrjob.uploads import UploadedFiles
from map_reduce.readers.detection.names import is_system_file
from map_reduce.readers.storage.local import is_address
from map_reduce.readers.storage.pipes import STANDARD_INPUT
from map_reduce.system.files import open_for_writing
from map_reduce.util.redaction import public_name, redact_argument, redact_url

if TYPE_CHECKING:
    from map_reduce.client.jobs.handle import JobHandle
    from map_reduce.client.results.publishing import Destination

log = logging.getLogger(__name__)


PART = "part-00000"


TEMPORARY_CLEANUPS = {"ALL", "TMP", "LOCAL_TMP"}
"""The ``cleanup`` modes that delete temporary files. A run leaves nothing else to clean up."""


WHOLE_TASK_S_MAX = 86_400.0
"""Task timeout for shell commands, and for reducers that receive all input in a single call."""


class RunnableJob(SteppedJob, Protocol):
    """The parts of ``MRJob`` that a runner uses."""

    _mrjob: InstanceState

    def jobconf(self) -> dict[str, Any]: ...

    def files(self) -> list[str]: ...

    def dirs(self) -> list[str]: ...

    def archives(self) -> list[str]: ...

    def libjars(self) -> list[str]: ...

    def partitioner(self) -> str | None: ...

    def hadoop_input_format(self) -> str | None: ...

    def hadoop_output_format(self) -> str | None: ...


class MRJobRunner:
    """Runs an mrjob program once and provides its output. Created by ``make_runner``."""

    def __init__(self, job: RunnableJob, server: ServerInterface | None = None) -> None:
        """Create a runner that uses ``server``, or by default the cluster named in the options."""
        self._job = job
        self._given_server = server
        self._options = job.options
        self._conf = read_conf(job.options.runner, job.options.conf_paths)
        self._label = job.options.label or self._conf.label or type(job).__name__
        # The temporary folder for the output and intermediate files. It is created on demand.
        self._folder = ""
        self._output = job.options.output_dir or ""
        self._has_run = False
        self.alias = job.options.runner or EMBEDDED[0]
        self.fs = Filesystem()
        self._written: list[Any] = []
        self._counters: list[dict[str, dict[str, int]]] = []
        self._key = f"{self._label}.{os.urandom(8).hex()}"

    def __enter__(self) -> MRJobRunner:
        return self

    def __exit__(self, *_: object) -> None:
        self.cleanup()

    def cleanup(self, mode: str | Sequence[str] | None = None) -> None:
        """Delete all of the run's files, except for a user-specified output folder."""
        if self._folder and TEMPORARY_CLEANUPS.intersection(combine_lists(mode or "ALL")):
            shutil.rmtree(self._folder, ignore_errors=True)
            self._folder = ""

    def run(self) -> None:
        """Run all steps, and return when the output is complete.

        Raises:
            StepFailedException: the run failed. The error can also be caught as the underlying
                map-reduce error or, if the program raised an exception, as that exception's type.
            ValueError: this runner has already run.
        """
        if self._has_run:
            raise ValueError("this runner has already run; call make_runner() for another run")
        self._counters = []
        steps = self._job.steps()
        try:
            self._run(steps)
        except MapReduceError as error:
            failure = _as_failed_step(error, min(len(self._counters), len(steps) - 1), len(steps))
            raise failure.with_traceback(error.__traceback__) from error.__cause__
        self._has_run = True

    def _run(self, steps: Sequence[MRStep]) -> None:
        job = self._job
        options = self._options
        if warning := check_foreign_options([*job._mrjob.foreign_options, *_foreign_settings(job)]):
            log.warning("%s", warning)
        if self._conf.ignored:
            log.warning("options without effect: %s", self._conf.ignored)
        if not steps:
            raise ConfigError(f"{type(job).__name__} has no steps: define a mapper or a reducer")
        self._output = options.output_dir or self._temporary_path("output")
        destination = open_destination(self._output)
        if not (earlier := self._earlier_output()):
            destination.check()
        log.debug("the output goes to %s", redact_argument(self._output))
        with contextlib.ExitStack() as until_done:
            server = self._given_server or until_done.enter_context(self._server())
            handle = None
            for number, step in enumerate(steps):
                log.info("running step %d of %d", number + 1, len(steps))
                handle = self._run_step(server, number, step, len(steps), handle)
            assert handle is not None
            for path in earlier:
                path.unlink()
            self._write(handle, destination)
        self._log_counters()

    def _earlier_output(self) -> list[Path]:
        """Return the files of an earlier run's output that this run should replace.

        mrjob's local runners overwrite an existing output folder, whereas Hadoop does not. A folder
        that contains anything other than job output is left untouched.
        """
        folder = Path(local_path(self._output))
        if self._given_server or self.alias not in EMBEDDED or not folder.is_dir():
            return []
        paths = [path for path in folder.iterdir() if not is_system_file(path.name)]
        are_parts = (re.fullmatch(r"part-\d{5}|_SUCCESS", p.name) and p.is_file() for p in paths)
        return paths if all(are_parts) else []

    def cat_output(self) -> Iterator[bytes]:
        """Yield the output in chunks of arbitrary size. Raise InputError if it cannot be read."""
        if not self._has_run:
            raise ValueError("there is no output yet; call run() first")
        for path in self._written:
            if not isinstance(path, Path):
                from map_reduce.readers.storage.remote import read_remote_file

                yield from read_remote_file(path)
                continue
            with open(path, "rb") as file:
                yield from to_chunks(file)

    def counters(self) -> list[dict[str, dict[str, int]]]:
        """Return each step's counters, keyed by group and name."""
        return self._counters

    def get_job_key(self) -> str:
        """Return a unique name for this run."""
        return self._key

    def get_output_dir(self) -> str | None:
        """Return the output folder. Before the run, this is None unless the user specified one."""
        return self._output or None

    def get_hadoop_version(self) -> None:
        """Return None, as mrjob's local runners do, because Hadoop is not used."""

    def get_opts(self) -> dict[str, Any]:
        """Return the effective options, merged from ``mrjob.conf``, the class and its arguments."""
        job = self._job
        options = self._options
        conf = self._conf
        uploads = {
            f"upload_{kind}": combine_lists(
                getattr(conf, f"upload_{kind}"),
                getattr(job, kind)(),
                split_paths(getattr(options, f"upload_{kind}")),
            )
            for kind in ("files", "dirs", "archives")
        }
        return {
            **uploads,
            "cmdenv": merge_variables(conf.cmdenv, options.cmdenv),
            "jobconf": combine_jobconfs(conf.jobconf, job.jobconf(), options.jobconf),
            "label": self._label,
            "num_cores": options.num_cores or conf.num_cores,
            "py_files": [*conf.py_files, *split_paths(options.py_files)],
            "setup": [*conf.setup, *options.setup],
            "sh_bin": options.sh_bin or conf.sh_bin,
        }

    def _server(self) -> ServerInterface:
        where = self._options.runner
        options = self._options
        details = {"quiet": options.quiet, "slots": options.num_cores or self._conf.num_cores}
        if where in EMBEDDED:
            return ServerInterface("embedded", **details)
        if where is not None and where not in CLUSTERS:
            return ServerInterface(where, **details)
        server = ServerInterface(**details)
        if where in CLUSTERS and server.is_embedded:
            server.close()
            raise ConfigError(
                f"-r {where} needs a cluster, but none is known here; start one with "
                "`map-reduce cluster`, name a node with -r HOST:PORT, or omit -r to use this "
                "machine"
            )
        return server

    def _temporary_path(self, name: str) -> str:
        """Return a path inside the temporary folder that is deleted after the run."""
        self._folder = self._folder or tempfile.mkdtemp(prefix="map-reduce-mrjob-")
        return os.path.join(self._folder, name)

    def _run_step(
        self,
        server: ServerInterface,
        number: int,
        step: MRStep,
        steps: int,
        previous: JobHandle | None,
    ) -> JobHandle:
        job = self._job
        settings = combine_jobconfs(self.get_opts()["jobconf"], step.jobconf)
        log.debug("step %d: %s", number + 1, ", ".join(filter(step.has, ROLES)))
        plan = self._plan(number, step, settings)
        program = self._program(server, settings)
        data, map_ = self._input(server, program, plan, step, previous)
        sorts = bool(job.sort_values())
        server._session.can_pass_options = False
        handle = server.startup(
            data,
            map_,
            StepFunction(program, plan, StepReducer) if plan.reduces else concatenate_bundles,
            name=self._job_name(number, steps),
            options=_job_options(step, plan, settings, bool(program.setup)),
            sort=True,
            sort_values=pair_key if plan.keyless and not sorts else sorts and plan.reduces,
        )
        if previous is not None:
            previous.release()
        handle.wait()
        counted: dict[str, dict[str, int]] = {}
        for name, count in handle.counters.items():
            group, _, rest = name.partition(",")
            counted.setdefault(group, {})[rest] = count
        self._counters.append(counted)
        return handle

    def _plan(self, number: int, step: MRStep, settings: Mapping[str, Any]) -> StepPlan:
        reduces = step.has("reducer")
        keyless = False
        if reduces and step.calls("reducer", number):
            read, _ = self._job.pick_protocols(number, "reducer")
            keyless = not has_keys(getattr(read, "__self__", None))
        return StepPlan(
            number,
            maps=step["mapper_cmd"] is not None or step.calls("mapper", number),
            combines=step.has("combiner"),
            reduces=reduces,
            alone=str(jobconf_from_dict(settings, "mapreduce.job.reduces")) == "1",
            keyless=keyless,
        )

    def _program(self, server: ServerInterface, settings: Mapping[str, Any]) -> Program:
        job = self._job
        opts = self.get_opts()
        setup = SetupCommands(opts["setup"], opts["sh_bin"])
        uploads = UploadedFiles(
            [*opts["upload_files"], *opts["py_files"]],
            opts["upload_dirs"],
            opts["upload_archives"],
            _option_files(job),
            setup,
            in_place=server.runs_here,
        )
        output = redact_url(self._output) if is_address(self._output) else self._output
        named = {
            "mapreduce.job.name": self._job_name(0, 1),
            "mapreduce.job.id": self._key,
            "mapreduce.task.output.dir": output,
            **settings,
        }
        variables = {**jobconf_to_env(named), **opts["cmdenv"]}
        return Program(type(job), job._mrjob.arguments, uploads, variables, setup)

    def _job_name(self, number: int, steps: int) -> str:
        return f"{self._label} ({number + 1} of {steps})" if steps > 1 else str(self._label)

    def _input(
        self,
        server: ServerInterface,
        program: Program,
        plan: StepPlan,
        step: MRStep,
        previous: JobHandle | None,
    ) -> tuple[Any, StepFunction]:
        """Return a step's input and the map function that reads it."""
        if previous is not None:
            return previous, StepFunction(program, plan, StepMapper)
        files = self._input_files()
        paths = [file.path for file in files]
        uris = [public_name(path) if is_address(path) else to_uri(path) for path in paths]
        log.debug("input files: %s", ", ".join(uris))
        order = {uri: number for number, uri in enumerate(dict.fromkeys(uris))}
        if step["mapper_raw"] is not None:
            whole = StepFunction(program, plan, WholeFileMapper, order)
            if server.runs_here and not any(map(is_address, paths)):
                return dict(enumerate(paths)), whole
            return WholeFiles(*paths, binary=True), whole
        empty = [uri for uri, file in zip(uris, files, strict=True) if file.is_empty]
        if not (non_empty := [file.path for file in files if not file.is_empty]):
            return {0: ""}, StepFunction(program, plan, EmptyFileMapper, order, empty)
        lines = Files(*non_empty, errors="surrogateescape")
        return lines, StepFunction(program, plan, FileLineMapper, order, empty)

    def _input_files(self) -> list[NamedFile]:
        arguments = self._options.args or ["-"]
        paths = (self._standard_input() if each == "-" else each for each in arguments)
        return [file for path in paths for file in find_input_files(path)]

    def _standard_input(self) -> str:
        """Return the path for standard input, or of a temporary file with a test's input."""
        streams = self._job._mrjob.streams
        if not streams:
            if sys.stdin.isatty():
                log.info("reading standard input, because no file was given; Ctrl-D ends it")
            return STANDARD_INPUT
        path = self._temporary_path("stdin")
        with open(path, "wb") as file:
            file.writelines(line.removesuffix(b"\n") + b"\n" for line in streams["stdin"])
        return path

    def _write(self, handle: JobHandle, destination: Destination) -> None:
        """Write the last step's output lines to a file."""
        with destination:
            with open_for_writing(destination.new(PART)) as file:
                for _, lines in handle.stream():
                    file.write(b"\n".join([*lines, b""]))
            destination.complete(PART)
            self._written = destination.publish()

    def _log_counters(self) -> None:
        for number, counted in enumerate(self._counters, 1):
            for group, names in counted.items():
                for name, count in names.items():
                    log.info("step %d counted %s, %s: %d", number, group, name, count)


def _as_failed_step(error: MapReduceError, number: int, steps: int) -> StepFailedException:
    """Return a copy of ``error`` that is also a StepFailedException, with its attributes intact."""
    kind: Any = StepFailedException
    failure: StepFailedException = with_type_of(kind, str(error), error)
    # A dynamically created exception class cannot be pickled by name.
    if type(failure) is not StepFailedException:
        type(failure).__reduce__ = lambda _: (_as_failed_step, (error, number, steps))  # type: ignore[method-assign, assignment]
    step_attributes = vars(StepFailedException(str(error), number, steps))
    vars(failure).update(step_attributes | vars(error), original=getattr(error, "original", None))
    return failure


def _foreign_settings(job: RunnableJob) -> list[str]:
    """Return the names of the Hadoop-only class attributes that the program sets."""
    settings = {
        "HADOOP_INPUT_FORMAT": job.hadoop_input_format(),
        "HADOOP_OUTPUT_FORMAT": job.hadoop_output_format(),
        "PARTITIONER": job.partitioner(),
        "LIBJARS": job.libjars(),
    }
    return [name for name, value in settings.items() if value]


def _option_files(job: RunnableJob) -> Iterable[str]:
    for dest in sorted(job._mrjob.file_dests):
        value = getattr(job.options, dest)
        if isinstance(value, list):
            yield from value
        elif value is not None:
            yield value


def _job_options(
    step: MRStep, plan: StepPlan, settings: Mapping[str, Any], sets_up: bool
) -> Options:
    timeout_ms = jobconf_from_dict(settings, "mapreduce.task.timeout")
    if timeout_ms is not None:
        # As in Hadoop, a timeout of 0 means no timeout.
        return Options(timeout_s=int(timeout_ms) / 1000 or math.inf)
    names = ("mapper_raw", "mapper_cmd", "mapper_pre_filter", "reducer_cmd", "reducer_pre_filter")
    is_long = sets_up or plan.keyless or any(step[name] is not None for name in names)
    return Options(timeout_s=WHOLE_TASK_S_MAX if is_long else None)
