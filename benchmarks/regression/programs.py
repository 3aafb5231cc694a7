"""The map-reduce contenders of the headline benchmarks, behind a common interface.

A program takes the settings, generates its input if necessary, and returns a :class:`Prepared`. The
commands, inputs and comparisons of results come from the benchmarks themselves.
"""

from __future__ import annotations

import math
import operator
import pickle
import tempfile
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from classics import compare as classics
from classics import data as classics_data
from classics.programs import CLASSICS, CSV_JOBS, INPUTS, LARGE
from lib import inputs, measure
from lib.usage import Run, time_contender
from speed import cache, corpus, loops, pool, resume
from suite import answers
from suite import compare as suite
from suite.table import OURS
from suite.workloads import WORKLOADS
from tpch import compare as tpch
from tpch import data as tpch_data

ONLY_PHASE = ""


class Settings(NamedTuple):
    """The folder that caches the inputs, the multiplier for their sizes, and the environment."""

    data: Path
    scale: float
    env: Mapping[str, str]


class Prepared(NamedTuple):
    """A program that is ready to run.

    Attributes:
        run: takes an interpreter, and returns the measurement of each phase. Only programs that
            fill a cache and then reuse it have several phases.
        inputs: the files and folders that the program reads.
        are_equal: compares two results of the same phase.
    """

    run: Callable[[str], Mapping[str, Run]]
    inputs: Sequence[Path] = ()
    are_equal: Callable[[Any, Any], bool] = operator.eq


Program = Callable[[Settings], Prepared]


def time_in_context(contender: measure.Contender, env: Mapping[str, str]) -> Run:
    with contender.around(env):
        return time_contender(contender.command, env)


def prepare_loop(contender: str, loop: str, settings: Settings) -> Prepared:
    arguments = loops.ensure_arguments(loop, settings.data, settings.scale)
    env = {**settings.env, **(pool.ENVIRONMENT if contender == pool.OURS else {})}

    def run(python: str) -> dict[str, Run]:
        command = loops.command(loop, contender, settings.scale, *arguments, python=python)
        return {ONLY_PHASE: time_contender(command, env)}

    return Prepared(run, [*map(Path, arguments)])


def prepare_further_map(contender: str, settings: Settings) -> Prepared:
    """The script times and checks these maps itself, so their processor time is unknown."""

    def run(python: str) -> dict[str, Run]:
        return {ONLY_PHASE: Run(loops.time_further_map(contender, settings.env, python), math.nan)}

    return Prepared(run)


def prepare_workload(name: str, settings: Settings) -> Prepared:
    data = suite.make_data([name], settings.data, settings.scale, settings.env)

    def run(python: str) -> dict[str, Run]:
        with tempfile.TemporaryDirectory(dir=settings.env["TMPDIR"]) as folder:
            command = suite.command(python, OURS, name, data, Path(folder))
            measured = time_contender(command, settings.env)
            return {ONLY_PHASE: measured._replace(result=answers.load(Path(folder)))}

    workload = WORKLOADS[name]
    are_equal = operator.eq if workload.is_exact else answers.is_close
    return Prepared(run, [data / workload.input], are_equal)


def prepare_query(number: int, settings: Settings) -> Prepared:
    tables = tpch_data.ensure_tables(settings.data / "tpch", tpch_data.SCALE * settings.scale)
    file = Path(settings.env["TMPDIR"], "result.pickle")

    def run(python: str) -> dict[str, Run]:
        command = tpch.command(python, "unnamed", number, tables, file)
        measured = time_contender(command, settings.env)
        return {ONLY_PHASE: measured._replace(result=pickle.loads(file.read_bytes()))}

    return Prepared(run, [tables], tpch_data.are_equal)


def prepare_cache(settings: Settings) -> Prepared:
    size_bytes = round(cache.MEGABYTES * 1_000_000 * settings.scale)
    write = partial(cache.write_logs, files=cache.FILES, size_bytes=size_bytes)
    logs = inputs.ensure(settings.data / f"logs-{settings.scale:g}", write)
    env = {**settings.env, "MR_CACHE_FOLDER": str(Path(settings.env["TMPDIR"], "cache"))}

    def run(python: str) -> dict[str, Run]:
        return {each.name: time_in_context(each, env) for each in cache.contenders(logs, python)}

    return Prepared(run, [logs])


def prepare_resume(settings: Settings) -> Prepared:
    items = math.ceil(resume.ITEMS * settings.scale)

    def run(python: str) -> dict[str, Run]:
        phases = resume.measure_row("map", items, python=python)
        return {phase: measured for phase, measured, _ in phases}

    return Prepared(run)


def prepare_corpus(job: str, settings: Settings) -> Prepared:
    env = {**settings.env, **corpus.ENVIRONMENT}
    folder = corpus.ensure_input(job, settings.data, settings.scale, env)

    def run(python: str) -> dict[str, Run]:
        return {ONLY_PHASE: time_in_context(corpus.contender(job, "pipeline", folder, python), env)}

    return Prepared(run, [folder])


def prepare_classic(name: str, settings: Settings) -> Prepared:
    path = classics_data.ensure_input(INPUTS[name], settings.data, settings.scale)
    env = {**settings.env, **classics.ONE_BLAS_THREAD}

    def run(python: str) -> dict[str, Run]:
        return {ONLY_PHASE: classics.run_once("embedded", python, name, path, env)}

    return Prepared(run, [path], classics_data.are_equal)


def programs_for(prepare: Callable[..., Prepared], names: Sequence[object]) -> dict[str, Program]:
    return {str(name): partial(prepare, name) for name in names}


BUILTIN = [name for name, workload in WORKLOADS.items() if workload.is_builtin]
GROUPS: dict[str, dict[str, Program]] = {
    "tiny": {
        "script": partial(prepare_loop, "server.map", "tiny"),
        "further_map": partial(prepare_further_map, "server.map"),
        "further_pool_map": partial(prepare_further_map, pool.OURS),
    },
    "loops": programs_for(partial(prepare_loop, "server.map"), loops.EVERYDAY),
    "pool": programs_for(partial(prepare_loop, pool.OURS), pool.PROGRAMS["everyday"]),
    "repeated": programs_for(partial(prepare_loop, pool.OURS), pool.PROGRAMS["repeated"]),
    "suite": programs_for(prepare_workload, [name for name in WORKLOADS if name not in BUILTIN]),
    "builtin": programs_for(prepare_workload, BUILTIN),
    "tpch": programs_for(prepare_query, tpch_data.NUMBERS),
    "cache": {"logs": prepare_cache},
    "resume": {"map": prepare_resume},
    "corpus": programs_for(prepare_corpus, [*corpus.JOBS]),
    "classics": programs_for(prepare_classic, [*CLASSICS]),
    "csv": programs_for(prepare_classic, [*CSV_JOBS]),
    "large": programs_for(prepare_classic, [*LARGE]),
}
DEFAULT_GROUPS = [group for group in GROUPS if group != "large"]
