"""Carry out what the command line asks for, besides showing what a cluster does.

Cancel a job, release it, or fetch its results; print results as lines or save them in files, with
the job's counters and skipped records; store which cluster this machine uses, or forget it; load
the functions that a command line names.
"""

from __future__ import annotations

import ast
import builtins
import contextlib
import importlib
import importlib.util
import json
import re
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from itertools import islice
from operator import itemgetter
from pathlib import Path
from types import ModuleType
from typing import Any, TextIO

from map_reduce import maps, reducers
from map_reduce._version import PYTHON
from map_reduce.client.handle import JobHandle, JobSource, ResultPairs
from map_reduce.client.health import report_of_ring
from map_reduce.client.saving import place_of
from map_reduce.client.status import find_job, missed, open_cluster, printable, short
from map_reduce.client.submission import Submitted
from map_reduce.errors import (
    ClusterError,
    ConfigError,
    FunctionError,
    JobLostError,
    NoNodeError,
    OutputError,
    did_you_mean,
)
from map_reduce.messages import ENDED, CancelJob, JobStatus, ReleaseJob
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.discovery import (
    ClusterFile,
    credentials,
    read_cluster_file,
    write_cluster_file,
)
from map_reduce.session.cluster import Access, connect
from map_reduce.util.environment import cluster_file_path
from map_reduce.util.ordering import IncomparableError, in_order, is_nan
from map_reduce.writers.text import check_format
from map_reduce.writers.values import json_encoder, unfit

# ------------------------------------------------------------------ jobs


CANCEL_S_MAX = 5.0
POLL_S = 0.05


@contextmanager
def _found(
    address: str | None, certs: Path | None, beginning: str
) -> Iterator[tuple[Access, JobSource, JobStatus]]:
    """Raises NoNodeError, ClusterError, JobLostError, and ConfigError if several ids begin so."""
    with open_cluster(address, certs) as access:
        source = JobSource(access, find_job(access, beginning), None)
        yield access, source, source.status()


def cancel(address: str | None, certs: Path | None, beginning: str) -> str:
    """Cancel a job, wait until it has ended, and return a message about its end.

    Raises:
        ClusterError: the job has not ended after 5 seconds; the message says why, if known.
        NoNodeError, JobLostError, ConfigError: the job was not found.
    """
    with _found(address, certs, beginning) as (access, source, status):
        if status.progress.phase in ENDED:
            return f"{_named(status)} had already ended: it is {status.progress.phase}"
        source.tell(CancelJob(status.job_id))
        pause = threading.Event()  # never set: a sleep that Ctrl-C ends at once
        until_s = time.monotonic() + CANCEL_S_MAX
        while (left_s := until_s - time.monotonic()) > 0:
            try:
                status = source.status(hold_s=left_s)
            except JobLostError:  # its program has heard of the end, and has released it
                return f"{_named(status)} is cancelled"
            if status.progress.phase in ENDED:
                return f"{_named(status)} is {status.progress.phase}"
            pause.wait(POLL_S)
        nodes = missed(status.waiting_for, [str(member) for member in access.last_members])
        why = f"; it will end when enough of its nodes are back: it waits for {nodes}" * bool(nodes)
        raise ClusterError(
            f"{_named(status)} was cancelled, but is still running after {CANCEL_S_MAX:g} s{why}"
        )


def release(address: str | None, certs: Path | None, beginning: str) -> str:
    """Have the cluster forget a job and delete its results; wait a moment until that is done.

    Raises as :func:`cancel`.
    """
    with _found(address, certs, beginning) as (_, source, status):
        source.tell(ReleaseJob(status.job_id))
        pause = threading.Event()  # never set: a sleep that Ctrl-C ends at once
        until_s = time.monotonic() + CANCEL_S_MAX
        while time.monotonic() < until_s:
            try:
                source.status()
            except JobLostError:
                return f"{_named(status)} is released: its data and results are deleted"
            except ClusterError:  # some nodes are silent
                break
            pause.wait(POLL_S)
        return (
            f"{_named(status)} is released: its data and results will be deleted as soon as the "
            "nodes that know it answer"
        )


@contextmanager
def kept(address: str | None, certs: Path | None, beginning: str) -> Iterator[JobHandle]:
    """Yield the handle of a job whose results stay on the cluster after they are fetched.

    Raises as :func:`cancel`, and ConfigError if the cluster runs another minor version of Python,
    because results are pickled.
    """
    with _found(address, certs, beginning) as (access, _, status):
        if access.python != PYTHON:
            raise ConfigError(
                f"the cluster runs Python {access.python}, and this is Python {PYTHON}; results "
                "can be read only with an equal minor version"
            )
        submitted = Submitted(status.job_id, status.master)
        job = JobHandle(access, submitted, status.name, show_progress=None)
        job.hold()  # never let go, so fetching does not delete the results
        yield job


def _named(status: JobStatus) -> str:
    return f"job {short(status.job_id)} ({printable(status.name)})"


# ------------------------------------------------------------------ the cluster of this machine


WHOLE_S_MAX = 90.0
RING_POLL_S = 0.2


def use(addresses: Sequence[str], certs: Path | None, nodes: int | None, source: str) -> str:
    """Write the cluster file. With ``nodes``, first wait until the ring is whole and has that size.

    Raises:
        NoNodeError: no node answers.
        ClusterError: the ring is not whole after 90 s; the message says why.
        ConfigError: the certificates or an address cannot be used.
    """
    from map_reduce.transport.pyro import PyroTransport

    entries = [Address.parse(text) for text in addresses]
    proof = credentials(certs)
    until_s = time.monotonic() + (WHOLE_S_MAX if nodes else 0.0)
    while True:
        transport = PyroTransport(proof)
        try:
            access = connect(entries, transport)
        except NoNodeError as error:
            transport.close()
            if time.monotonic() >= until_s:
                raise
            missing = str(error)
        else:
            try:
                members, missing = _looked_at(access, nodes)
            except ClusterError as error:
                missing = str(error)
            finally:
                access.close()
            if not missing:
                break
        if time.monotonic() >= until_s:
            raise ClusterError(f"the ring is not complete after {WHOLE_S_MAX:g} s: {missing}")
        time.sleep(RING_POLL_S)
    path = cluster_file_path()
    folder = "" if certs is None else str(certs.resolve())
    found = tuple(str(member.address) for member in members)
    write_cluster_file(ClusterFile(access.cluster_id, found, 0, "", folder, source), path)
    return f"ServerInterface() finds the ring of {len(members)} nodes through {path}"


def _looked_at(access: Access, nodes: int | None) -> tuple[Sequence[Member], str]:
    """Return the ring's members, and what is missing until it is whole and has ``nodes`` nodes.

    With ``nodes``, each member of the result has answered itself: what a single node knows of the
    ring can be older.
    """
    members = access.members()
    if nodes is None:
        return members, ""
    report = report_of_ring(access, [member.address for member in members])
    if (there := len(report.census.places)) != nodes:
        return members, f"it has {there} of {nodes} nodes"
    return [place.member for place in report.census.places], "; ".join(
        [*report.wrong, *report.flaws][:3]
    )


def forget(source: str) -> str:
    """Remove the cluster file; with a ``source``, only if that source wrote it."""
    path = cluster_file_path()
    content = read_cluster_file(path)
    if content is None or (source and content.source != source):
        return "no cluster was known"
    path.unlink(missing_ok=True)
    return f"forgot cluster {content.cluster_id}"


# ------------------------------------------------------------------ functions


READY_MADE: dict[str, tuple[ModuleType, tuple[str, ...]]] = {
    "map": (maps, ("words", "lower_words", "lines", "fields(7)", "matches('error')")),
    "reduce": (
        reducers,
        (
            *(
                name
                for name in reducers.__all__
                if isinstance(getattr(reducers, name), reducers.Reducer)
            ),
            *("top(3)", "bottom(3)"),
        ),
    ),
    "by": (builtins, ("str",)),
}
"""The module and names of the ready-made functions for each role."""

CALL = re.compile(r"(\w+)\(.*\)", re.DOTALL)
PATTERN = re.compile(r"""^(matches\(\s*(?:pattern\s*=\s*)?)(?=["'])""")


def load_functions(texts: Mapping[str, str]) -> dict[str, Callable[..., Any]]:
    """Return the functions of a job, by their roles: see :func:`load_function`.

    Raises:
        FunctionError: as there; or the name is a ready-made map function and also a function in a
            file that another role names, so it is ambiguous.
    """
    functions = {role: load_function(text, role) for role, text in texts.items()}
    name = texts.get("map", "")
    for where in dict.fromkeys(text.rpartition(":")[0] for text in texts.values()):
        if where and name.isidentifier() and hasattr(_module(where), name):
            raise FunctionError(
                f"--map {name!r}: write FILE.py:NAME or MODULE:NAME: {where}:{name} for the one in "
                f"{where}, map_reduce.maps:{name} for the ready-made one"
            )
    return functions


def load_function(text: str, role: str) -> Callable[..., Any]:
    """Return the function that ``jobs.py:count`` or ``package.module:count`` names. For map and
    reduce it can also be a ready-made one, such as ``fields(7)``, ``sum`` or ``top(3)``.

    Raises:
        FunctionError: there is no such file, module or name, or loading it failed.
    """
    if role in READY_MADE and (ready := _ready_made(text, role)) is not None:
        return ready
    where, colon, name = text.rpartition(":")
    if not colon or not where or not name or CALL.fullmatch(text):
        problem = f"--{role} {text!r}: write FILE.py:NAME or MODULE:NAME"
        if role in READY_MADE:
            names = READY_MADE[role][1]
            problem += (
                f", or use a ready-made function{did_you_mean(text, names)}: {', '.join(names)}"
            )
        raise FunctionError(problem)
    try:
        module = _module(where)
    except FunctionError:
        raise
    except Exception as error:  # the user's module can raise anything while it loads
        problem = f"{type(error).__name__}: {error}"
        raise FunctionError(f"--{role} {text!r}: loading {where} failed: {problem}") from error
    try:
        function = getattr(module, name)
    except AttributeError:
        hint = did_you_mean(name, (word for word in vars(module) if not word.startswith("_")))
        raise FunctionError(f"--{role} {text!r}: {where} has no {name!r}{hint}") from None
    if not callable(function):
        raise FunctionError(f"--{role} {text!r}: {name} is not a function")
    return function  # type: ignore[no-any-return]


def _ready_made(text: str, role: str) -> Callable[..., Any] | None:
    """Return the ready-made function; None if there is none for this name and these arguments."""
    home, names = READY_MADE[role]
    if text in names and text.isidentifier():
        return getattr(home, text)  # type: ignore[no-any-return]
    call = CALL.fullmatch(text)
    if call is None or call[1] not in {name.partition("(")[0] for name in names if "(" in name}:
        return None
    try:
        # A pattern is a raw string: \b matches the edge of a word, and is no backspace.
        parsed = ast.parse(PATTERN.sub(r"\1r", text), mode="eval").body
        assert isinstance(parsed, ast.Call)
        given = [ast.literal_eval(argument) for argument in parsed.args]
        named = {str(word.arg): ast.literal_eval(word.value) for word in parsed.keywords}
    except (SyntaxError, ValueError, AssertionError):
        example = next(name for name in names if name.startswith(f"{call[1]}("))
        raise FunctionError(
            f"--{role} {text!r}: write numbers without quotes and strings in quotes, as in "
            f"{example}, and put the whole argument into the other kind of quotes for the shell; "
            "for your own function write FILE.py:NAME or MODULE:NAME"
        ) from None
    try:
        return getattr(home, call[1])(*given, **named)  # type: ignore[no-any-return]
    except TypeError as error:
        raise FunctionError(f"--{role} {text!r}: {error}") from None


def _module(where: str) -> ModuleType:
    return _load_file(Path(where)) if where.endswith(".py") else _import(where)


def _import(where: str) -> ModuleType:
    if "" not in sys.path:
        sys.path.insert(0, "")  # modules of the current folder, as with python -m
    return importlib.import_module(where)


def _load_file(path: Path) -> ModuleType:
    """Load a file as one module, even if several functions come from it."""
    name = f"_map_reduce_run_{path.resolve().stem}"
    if name in sys.modules:
        return sys.modules[name]
    if not path.is_file():
        raise FunctionError(f"there is no file {path}")
    spec = importlib.util.spec_from_file_location(name, path)
    if spec is None or spec.loader is None:
        raise FunctionError(f"{path} cannot be loaded as Python")
    module = importlib.util.module_from_spec(spec)
    sys.modules[name] = module
    sys.path.insert(0, str(path.resolve().parent))  # for modules in the same folder
    try:
        spec.loader.exec_module(module)
    except BaseException:  # also sys.exit() in the file: as import does
        del sys.modules[name]
        raise
    return module


# ------------------------------------------------------------------ results


RESULTS_AT_A_TIME = 1 << 14

_BEYOND_ASCII = re.compile(r"[^\0-\x7f]+")


def prepare_output(
    folder: str | None, format: str | None, top: int | None, by: str | None = None
) -> None:
    """Check the flags for the output before the job begins.

    Raises:
        ConfigError: there is no such format, or the number of results to print is wrong, or ``by``,
            which names files, was given without a folder.
        OutputError: the folder is not empty, or cannot be made.
    """
    if top is not None and top < 1:
        raise ConfigError(f"--top is {top}; it is the number of results to print, at least 1")
    if top is not None and folder is not None:
        raise ConfigError("--top prints results; to write them to a file, use > FILE, not --output")
    if format is not None:
        check_format(format)
        if folder is None:
            print(
                "map-reduce: --format is for files: without --output FOLDER, results are printed "
                "as lines of text, or with --json as JSON",
                file=sys.stderr,
            )
    if folder is not None:
        place_of(folder).check()
    elif by is not None:
        raise ConfigError("--by chooses a file for each result, so it needs a folder: --output")


def give_results(
    job: JobHandle,
    folder: str | None,
    format: str | None,
    *,
    as_json: bool,
    top: int | None,
    by: Callable[[Any], Any] | None = None,
) -> None:
    """Wait for a job, save or print its results, and print its counters and skipped records.

    ``top``: print only this many results, those with the largest values. ``by``: see
    :meth:`JobHandle.save`.
    """
    if folder is not None:
        job.save(folder, format or "", by=by)
    else:
        results = job.stream() if top is None else largest(job.stream(), top)
        write_results(results, sys.stdout, as_json=as_json)
    write_account(job, sys.stderr)


@contextlib.contextmanager
def plain_warnings() -> Iterator[None]:
    """Write warnings as messages of the command, without a line of its code."""

    def write(message: Warning | str, *_: Any, **__: Any) -> None:
        print(f"map-reduce: {message}", file=sys.stderr)

    with warnings.catch_warnings():
        warnings.showwarning = write
        yield


def write_beginning(job: JobHandle, flags: str, out: TextIO) -> None:
    """Write the id of a job that runs on a cluster, and the command that cancels it."""
    cancel = f"map-reduce cancel {short(job.id)}{flags}"
    out.write(f"map-reduce: job {job.id} has begun; to end it: {cancel}\n")


def write_next_steps(job: JobHandle, flags: str, out: TextIO) -> None:
    """Write what can be done if a function failed with a record or key."""
    out.write(
        f"To call the function again in a debugger: map-reduce replay {short(job.id)}{flags} "
        "--pdb\nTo leave up to ten such records and keys out: --on-bad-record skip:10\n"
    )


def largest(results: Iterable[tuple[Any, Any]], many: int) -> ResultPairs:
    """Return the results with the largest values, the largest first. Equal ones are in the order of
    their keys, if these have one. NaN comes after all numbers, and None last. At most some
    thousands are in memory at a time.

    Raises:
        OutputError: two values cannot be compared.
    """
    best: ResultPairs = []
    results = iter(results)
    while some := list(islice(results, max(many, RESULTS_AT_A_TIME))):
        if len(best) == many and {int}.issuperset(type(value) for _, value in (best[-1], *some)):
            least = best[-1][1]
            some = [pair for pair in some if pair[1] >= least]
        best += some
        with contextlib.suppress(IncomparableError):
            best = in_order(best, itemgetter(0))
        nothing = [pair for pair in best if pair[1] is None]
        nans = [pair for pair in best if is_nan(pair[1])]
        numbers = [pair for pair in best if not (pair[1] is None or is_nan(pair[1]))]
        try:
            ordered = in_order(numbers, itemgetter(1), descending=True)
        except IncomparableError as error:
            raise OutputError(
                f"--top: the results cannot be ranked: {error}. Run it without --top"
            ) from error
        best = (ordered + nans + nothing)[:many]
    return best


def write_results(results: Iterable[tuple[Any, Any]], out: TextIO, *, as_json: bool) -> None:
    """Write a line for each key: ``key<TAB>value``, or ``[key, value]`` as JSON.

    Values that JSON cannot express are written as their ``repr``, and characters that ``out``
    cannot encode are escaped.
    """
    encode = json_encoder(repr)
    for key, value in results:
        try:
            text = f"{encode([key, value])}\n" if as_json else f"{key}\t{value}\n"
        except ValueError as error:
            raise unfit("JSON" if as_json else "text", key, value, str(error)) from error
        try:
            out.write(text)
        except UnicodeEncodeError:
            letters = out.encoding
            if as_json:
                out.write(_BEYOND_ASCII.sub(lambda found: json.dumps(found[0])[1:-1], text))
            else:
                out.write(text.encode(letters, "backslashreplace").decode(letters))


def write_account(job: JobHandle, out: TextIO) -> None:
    """Write the job's counters, and the records and keys that it has left out."""
    for name, count in sorted(job.counters.items()):
        out.write(f"map-reduce: {name}: {count:,}\n")
    if total := job.skipped_total:
        what = "bad record or key was" if total == 1 else "bad records and keys were"
        out.write(f"map-reduce: {total:,} {what} left out:\n")
        skipped = job.skipped
        for where, record, error in skipped:
            out.write(f"  {where}{': ' if record else ''}{record}: {error}\n")
        if total > len(skipped):
            out.write(f"  and {total - len(skipped):,} more\n")
