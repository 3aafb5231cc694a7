"""Defines ``MRJob``, the base class of mrjob programs."""

from __future__ import annotations

import argparse
import codecs
import inspect
import os
import sys
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import nullcontext
from io import BytesIO
from itertools import chain, groupby
from operator import itemgetter
from typing import TYPE_CHECKING, Any, NoReturn

from map_reduce import counters
from map_reduce.errors import ConfigError, MapReduceError
from map_reduce.mrjob.cat import decompress
from map_reduce.mrjob.commands import ShellCommand
from map_reduce.mrjob.instance import CURRENT_TASK, InstanceState
from map_reduce.mrjob.options import TAKES_VALUE, add_options, split_foreign_options
from map_reduce.mrjob.protocol import JSONProtocol, LineProtocol, RawValueProtocol
from map_reduce.mrjob.stages import PAIR_METHODS, Read, Write, run_stage
from map_reduce.mrjob.step import FUNCTIONS, MRStep, SparkStep
from map_reduce.mrjob.util import log_to_null, log_to_stream, to_lines

if TYPE_CHECKING:
    from map_reduce.mrjob.runner import MRJobRunner


EXIT_FAILED = 1
EXIT_USAGE = 2
EXIT_INTERRUPTED = 130


KeyValuePairs = Iterable[tuple[Any, Any]]


class UsageError(MapReduceError):
    """Raised if an ``MRJob`` method is called in a context where it cannot work."""


class MRJob:
    """Base class of an mrjob program, which defines its steps, options and protocols.

    Define ``mapper``, ``combiner``, ``reducer`` and the related methods listed in ``step.py``, or
    override ``steps``. A script starts the program by calling ``run()``.

    Args:
        args: the command-line arguments, by default those of this process. If a list is given,
            invalid arguments raise ValueError.
    """

    INPUT_PROTOCOL: Any = RawValueProtocol
    """The protocol that decodes the first mapper's input."""

    INTERNAL_PROTOCOL: Any = JSONProtocol
    """The protocol that encodes the lines passed between mappers, combiners and reducers."""

    OUTPUT_PROTOCOL: Any = JSONProtocol
    """The protocol that encodes the program's final output."""

    SORT_VALUES: bool | None = None
    """Whether reducers receive each key's values sorted by their encoded form."""

    FILES: Sequence[str] = ()
    """Files to provide in each task's working directory, relative to the program's folder."""

    DIRS: Sequence[str] = ()
    ARCHIVES: Sequence[str] = ()
    JOBCONF: Mapping[str, Any] = {}

    HADOOP_INPUT_FORMAT: str | None = None
    HADOOP_OUTPUT_FORMAT: str | None = None
    PARTITIONER: str | None = None
    LIBJARS: Sequence[str] = ()

    def __init__(self, args: Sequence[str] | None = None) -> None:
        self._mrjob = InstanceState(CURRENT_TASK.get(), [*(sys.argv[1:] if args is None else args)])
        self.arg_parser = argparse.ArgumentParser(
            usage="%(prog)s [options] [FILE ...]", add_help=False
        )
        self.configure_args()
        if args is not None:
            self.arg_parser.error = _raise_value_error  # type: ignore[method-assign]
        self.load_args(self._mrjob.arguments)

    def configure_args(self) -> None:
        """Define the command-line options. Subclasses add their own after calling this method."""
        add_options(self.arg_parser)

    def load_args(self, args: Sequence[str]) -> None:
        """Parse the command line into ``self.options``."""
        known = self.arg_parser._option_string_actions
        own, self._mrjob.foreign_options = split_foreign_options(args, known)
        self.options = self.arg_parser.parse_intermixed_args(own)
        # Also make these options available under the names of their flags.
        for name in ("files", "dirs", "archives"):
            vars(self.options).setdefault(name, getattr(self.options, f"upload_{name}"))
        if self.options.help:
            self.arg_parser.print_help()
            sys.exit(0)
        if (task := self._mrjob.task) is None:
            return
        self.options.args = []
        self.options.step_num = task.step
        setattr(self.options, f"run_{task.role}", True)
        for dest in self._mrjob.file_dests:
            setattr(self.options, dest, _localize_paths(getattr(self.options, dest), task.files))

    def add_passthru_arg(self, *names: str, **details: Any) -> None:
        """Add an option, like ``ArgumentParser.add_argument``. Its value is passed to tasks."""
        self.arg_parser.add_argument(*names, **details)

    def add_file_arg(self, *names: str, **details: Any) -> None:
        """Add an option that names a file. In a task, its value is the path of the task's copy."""
        if details.get("type") not in (None, str):
            raise argparse.ArgumentTypeError("an option that names a file must have the type str")
        if details.get("action") not in (None, "store", "append"):
            raise argparse.ArgumentTypeError(
                "an option that names a file must have the action store or append"
            )
        self._mrjob.file_dests.add(self.arg_parser.add_argument(*names, **details).dest)

    def pass_arg_through(self, opt_str: str) -> None:
        """Raise ValueError unless the option exists. All options are passed to tasks anyway."""
        actions = self.arg_parser._actions
        if opt_str not in TAKES_VALUE and not any(
            opt_str in (action.dest, *action.option_strings) for action in actions
        ):
            raise ValueError(f"there is no option {opt_str!r}")

    def is_task(self) -> bool:
        """Return whether this instance is running in a task rather than in the script."""
        options = self.options
        return bool(options.run_mapper or options.run_combiner or options.run_reducer)

    def steps(self) -> list[MRStep]:
        """Return the program's steps. By default, the class's own methods form a single step."""
        if hasattr(self, "spark"):
            # The constructor raises an error that explains that Spark is required.
            SparkStep()
        functions = {name: getattr(self, name) for name in FUNCTIONS if hasattr(self, name)}
        for name in functions:
            if name.endswith(("_cmd", "_pre_filter")):
                functions[name] = functions[name]()
        return [MRStep(**functions)] if functions else []

    def input_protocol(self) -> LineProtocol:
        """Return an instance of ``INPUT_PROTOCOL``."""
        return self.INPUT_PROTOCOL()  # type: ignore[no-any-return]

    def internal_protocol(self) -> LineProtocol:
        """Return an instance of ``INTERNAL_PROTOCOL``."""
        return self.INTERNAL_PROTOCOL()  # type: ignore[no-any-return]

    def output_protocol(self) -> LineProtocol:
        """Return an instance of ``OUTPUT_PROTOCOL``."""
        return self.OUTPUT_PROTOCOL()  # type: ignore[no-any-return]

    def pick_protocols(self, step_num: int, step_type: str) -> tuple[Read, Write]:
        """Return the (read, write) protocol functions for a step's mapper, combiner or reducer."""
        scripts = [
            (number, role)
            for number, step in enumerate(self.steps())
            for role in ("mapper", "reducer")
            if step.calls(role, number)
        ]
        place = step_num, "mapper" if step_type == "combiner" else step_type
        is_first = scripts[:1] == [place]
        is_last = scripts[-1:] == [place]
        written = self.output_protocol() if is_last else self.internal_protocol()
        if step_type == "combiner":
            if place not in scripts:
                written = self.internal_protocol()
            return written.read, written.write
        read = self.input_protocol() if is_first else self.internal_protocol()
        return read.read, written.write

    def parse_output(self, chunks: Iterable[bytes]) -> Iterator[tuple[Any, Any]]:
        """Parse output chunks, such as those of ``runner.cat_output()``, into (key, value) pairs.

        Plain-text protocols keep the line terminators.
        """
        read = self.output_protocol().read
        return map(read, to_lines(chunks))

    def sort_values(self) -> bool | None:
        """Return whether reducers receive sorted values. The default is ``SORT_VALUES``."""
        return self.SORT_VALUES

    def jobconf(self) -> dict[str, Any]:
        """Return the job settings for all steps. The default is ``JOBCONF``."""
        return dict(self.JOBCONF)

    def hadoop_input_format(self) -> str | None:
        """Return ``HADOOP_INPUT_FORMAT``, a Hadoop setting that has no effect here."""
        return self.HADOOP_INPUT_FORMAT

    def hadoop_output_format(self) -> str | None:
        """Return ``HADOOP_OUTPUT_FORMAT``, a Hadoop setting that has no effect here."""
        return self.HADOOP_OUTPUT_FORMAT

    def partitioner(self) -> str | None:
        """Return ``PARTITIONER``, a Hadoop setting that has no effect here."""
        return self.PARTITIONER

    def libjars(self) -> list[str]:
        """Return ``LIBJARS``, a Hadoop setting that has no effect here."""
        return [*self.LIBJARS]

    def files(self) -> list[str]:
        """Return the files to upload. The default is ``FILES``, resolved to full paths."""
        return self._beside_program(self.FILES, "FILES")

    def dirs(self) -> list[str]:
        """Return the folders to upload. The default is ``DIRS``, resolved to full paths."""
        return self._beside_program(self.DIRS, "DIRS")

    def archives(self) -> list[str]:
        """Return the archives to upload. The default is ``ARCHIVES``, resolved to full paths."""
        return self._beside_program(self.ARCHIVES, "ARCHIVES")

    def _beside_program(self, paths: Sequence[str], name: str) -> list[str]:
        if isinstance(paths, str):
            raise TypeError(f"{name} must be a list of paths, not a string")
        script = self.mr_job_script()
        folder = os.path.dirname(script) if script else os.curdir
        return [os.path.join(folder, os.path.expanduser(os.path.expandvars(p))) for p in paths]

    @classmethod
    def mr_job_script(cls) -> str | None:
        """Return the path of the source file that defines the class, or None if it has none."""
        try:
            return inspect.getsourcefile(cls)
        except (OSError, TypeError):
            return None

    def increment_counter(
        self, group: str, counter_name: Any = None, amount: int = 1, *, counter: Any = None
    ) -> None:
        """Add ``amount`` to a counter, and reset the task's timeout.

        ``runner.counters()`` returns the totals by group and name. ``counter`` is mrjob's name for
        the ``counter_name`` argument.
        """
        counter_name = counter if counter_name is None else counter_name
        if not isinstance(amount, int):
            raise TypeError(f"a counter's amount must be an integer, got {amount!r}")
        # Hadoop separates the group from the name with a comma, so neither can contain one.
        name = ",".join(str(part).replace(",", ";") for part in (group, counter_name))
        if self._mrjob.task is not None:
            self._mrjob.running.keep_alive()
            counters.counter(name).add(amount)
        else:
            self._report(f"counter:{name},{amount}")

    def set_status(self, msg: str) -> None:
        """Write a status message to standard error, and reset the task's timeout."""
        if self._mrjob.task is not None:
            self._mrjob.running.keep_alive()
            print(f"{type(self).__name__}: {msg}", file=sys.stderr)
        else:
            self._report(f"status:{msg}")

    def _report(self, text: str) -> None:
        """Write a Hadoop streaming ``reporter:`` line to standard error, for Hadoop or a test."""
        self.stderr.write(f"reporter:{text}\n".encode())
        self.stderr.flush()

    @classmethod
    def run(cls) -> None:
        """Run the program with this process's command line. This is a script's entry point."""
        cls().execute()

    def execute(self) -> None:
        """Run the whole job, or only the task selected by the command-line options."""
        options = self.options
        if options.run_mapper:
            self.run_mapper(options.step_num)
        elif options.run_combiner:
            self.run_combiner(options.step_num)
        elif options.run_reducer:
            self.run_reducer(options.step_num)
        else:
            self.run_job()

    def run_job(self) -> None:
        """Run all steps, and print the output unless it is written to files.

        On failure, the process exits with a non-zero status.
        """
        stream = self._mrjob.streams.get("stderr")
        text = None if stream is None else codecs.getwriter("utf-8")(stream)
        self.set_up_logging(self.options.quiet, self.options.verbose, text)
        try:
            with self.make_runner() as runner:
                runner.run()
                wanted = self.options.cat_output
                if wanted or (wanted is None and not self.options.output_dir):
                    for chunk in runner.cat_output():
                        self.stdout.write(chunk)
                    self.stdout.flush()
        except MapReduceError as error:
            print(f"map-reduce: {error}", file=sys.stderr)
            sys.exit(EXIT_USAGE if isinstance(error, ConfigError) else EXIT_FAILED)
        except BrokenPipeError:  # The output was piped into a command such as ``head``.
            os.dup2(os.open(os.devnull, os.O_WRONLY), sys.stdout.fileno())
            sys.exit(EXIT_FAILED)
        except KeyboardInterrupt:
            sys.exit(EXIT_INTERRUPTED)

    def make_runner(self) -> MRJobRunner:
        """Create a runner, for scripts that run the job and process its output themselves."""
        if self.is_task():
            raise UsageError(
                "make_runner() was called in a task; call it in a script that imports the program"
            )
        # Imported lazily because tasks do not need it.
        from map_reduce.mrjob.runner import MRJobRunner

        return MRJobRunner(self)

    @classmethod
    def set_up_logging(cls, quiet: bool = False, verbose: bool = False, stream: Any = None) -> None:
        """Send this package's and the script's logs to a stream, or silence them if ``quiet``."""
        for name in ("map_reduce.mrjob", "__main__"):
            if quiet:
                log_to_null(name)
            else:
                log_to_stream(name, stream, debug=verbose)

    def run_mapper(self, step_num: int = 0) -> None:
        """Run a step's mapper on the input files or standard input, writing to standard output."""
        self._run_task(step_num, "mapper")

    def run_combiner(self, step_num: int = 0) -> None:
        """Run a step's combiner on input lines that are already grouped by key."""
        self._run_task(step_num, "combiner")

    def run_reducer(self, step_num: int = 0) -> None:
        """Run a step's reducer on input lines that are already grouped by key."""
        self._run_task(step_num, "reducer")

    def run_spark(self, step_num: int) -> None:
        """Raise ConfigError, because Spark steps are not supported."""
        SparkStep()

    def spark_args(self) -> list[str]:
        """Return an empty list, because ``spark`` methods are not supported."""
        return []

    def map_pairs(self, pairs: KeyValuePairs, step_num: int = 0) -> Iterator[tuple[Any, Any]]:
        """Apply a step's mapper, including its ``_init`` and ``_final``, to (key, value) pairs."""
        step = _find_step(self, step_num, "mapper")
        if step["mapper_raw"] is None:
            return _call_functions(step, "mapper", step["mapper"], pairs)
        if len(self.options.args) != 2:
            raise ValueError("mapper_raw needs two arguments: the file's path, and its address")
        return _call_functions(step, "mapper", step["mapper_raw"], [self.options.args])

    def combine_pairs(self, pairs: KeyValuePairs, step_num: int = 0) -> Iterator[tuple[Any, Any]]:
        """Apply a step's combiner to (key, value) pairs that are already grouped by key."""
        step = _find_step(self, step_num, "combiner")
        return _call_functions(step, "combiner", step["combiner"], _group_by_key(pairs))

    def reduce_pairs(self, pairs: KeyValuePairs, step_num: int = 0) -> Iterator[tuple[Any, Any]]:
        """Apply a step's reducer to (key, value) pairs that are already grouped by key."""
        step = _find_step(self, step_num, "reducer")
        return _call_functions(step, "reducer", step["reducer"], _group_by_key(pairs))

    def _run_task(self, step_num: int, role: str) -> None:
        lines = (line.rstrip(b"\r\n") for line in self._lines())
        if text := _find_step(self, step_num, role)[f"{role}_cmd"]:
            command = ShellCommand(text)
            output = run_stage(command, chain.from_iterable(map(command.feed, lines)))
        else:
            read, write = self.pick_protocols(step_num, role)
            pairs = getattr(self, PAIR_METHODS[role])(map(read, lines), step_num=step_num)
            output = (write(key, value) for key, value in pairs)
        for line in output:
            self.stdout.write(line + b"\n")
        self.stdout.flush()

    def _lines(self) -> Iterator[bytes]:
        for path in self.options.args or ["-"]:
            with nullcontext(self.stdin) if path == "-" else open(path, "rb") as file:
                for line in file if path == "-" else to_lines(decompress(file, path)):
                    self._mrjob.running.keep_alive()
                    yield line

    def sandbox(self, stdin: Any = None, stdout: Any = None, stderr: Any = None) -> MRJob:
        """Replace this instance's standard streams with binary files, for testing.

        Each stream defaults to an empty in-memory file. ``stdin`` can also be a list of lines.
        """
        self._mrjob.streams = {
            "stdin": BytesIO() if stdin is None else stdin,
            "stdout": BytesIO() if stdout is None else stdout,
            "stderr": BytesIO() if stderr is None else stderr,
        }
        return self

    @property
    def stdin(self) -> Any:
        """Standard input, as a binary file."""
        return self._stream("stdin")

    @property
    def stdout(self) -> Any:
        """Standard output, as a binary file."""
        return self._stream("stdout")

    @property
    def stderr(self) -> Any:
        """Standard error, as a binary file."""
        return self._stream("stderr")

    def _stream(self, name: str) -> Any:
        streams = self._mrjob.streams
        if name in streams:
            return streams[name]
        stream = getattr(sys, name)
        return getattr(stream, "buffer", stream)


def _find_step(job: MRJob, number: int, role: str) -> MRStep:
    steps = job.steps()
    if not 0 <= number < len(steps):
        raise ValueError(
            f"there is no step {number}: the program has {len(steps)}, numbered from 0"
        )
    if role != "mapper" and not steps[number].has(role):
        raise ValueError(f"step {number} has no {role}")
    return steps[number]


def _group_by_key(pairs: KeyValuePairs) -> KeyValuePairs:
    return ((key, map(itemgetter(1), group)) for key, group in groupby(pairs, itemgetter(0)))


def _call_functions(
    step: MRStep, role: str, function: Any, calls: KeyValuePairs
) -> Iterator[tuple[Any, Any]]:
    """Run a mapper, combiner or reducer on the pairs in ``calls``, and yield its output.

    The role's ``_init`` function runs first, and its ``_final`` function runs last.
    """
    if init := step[f"{role}_init"]:
        yield from init() or ()
    for key, value in calls:
        yield from function(key, value) or ()
    if final := step[f"{role}_final"]:
        yield from final() or ()


def _localize_paths(value: Any, files: Mapping[str, str]) -> Any:
    if isinstance(value, list):
        return [files.get(path, path) for path in value]
    return files.get(value, value)


def _raise_value_error(message: str) -> NoReturn:
    raise ValueError(message)
