"""Prints or saves a job's results for the commands ``run`` and ``fetch``."""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import re
import sys
import warnings
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass
from functools import partial
from itertools import chain, islice, starmap
from operator import itemgetter
from pathlib import Path
from typing import TYPE_CHECKING, Any, TextIO

from map_reduce.cli.expressions import Notation
from map_reduce.cli.query_steps import read_number
from map_reduce.cli.tables import TABLE_STYLES, Layout, escape_newlines, format_table
from map_reduce.client.jobs.handle import JobHandle
from map_reduce.client.jobs.job_control import JobControl
from map_reduce.client.reporting.formatting import short_id
from map_reduce.client.results.destinations import choose_format, open_destination
from map_reduce.client.results.fetch import ResultPairs
from map_reduce.client.results.save_options import SaveOptions, check_save_options
from map_reduce.errors import ConfigError, OutputError, escape_controls, shown
from map_reduce.util.ordering import IncomparableError, in_order, is_nan
from map_reduce.writers.formats import check_format, check_header
from map_reduce.writers.unwritable import unwritable_error, unwritable_item_error
from map_reduce.writers.values import json_encoder

if TYPE_CHECKING:
    from map_reduce.client.pipeline.handle import PipelineHandle

SKIP_HINT = "To skip up to ten such records and keys: --on-bad-record skip:10"
RESULTS_PER_BATCH = 1 << 14
_PLAIN = Notation()
_CONTROLS_IN_JSON = re.compile("[\x7f-\x9f]")
_NON_ASCII = re.compile(r"[^\0-\x7f]+")


def prepare_output(options: argparse.Namespace) -> None:
    """Validate the output flags before the job starts.

    Raises:
        ConfigError: the format is unknown, the value of ``--top`` is invalid, or a flag for saved
            files was given without an output folder.
        OutputError: the output folder is not empty, or cannot be created.
    """
    folder = options.output
    format = options.format
    top = options.top
    header = options.write_header
    if top is not None and top < 1:
        raise ConfigError(f"--top must be at least 1, got {top}")
    if top is not None and folder is not None:
        raise ConfigError("--top prints results; to write them to a file, use > FILE, not --output")
    if format is not None:
        check_format(format)
        if folder is None and not choose_style(options).endswith("-raw"):
            print(
                "map-reduce: --format is for files: without --output FOLDER, results are printed "
                "as lines of text, unless you pass --csv, --tsv or --json",
                file=sys.stderr,
            )
    if header and folder is None:
        raise ConfigError("--write-header is for saved files: add --output FOLDER --format csv")
    # Without --format, the job's own format applies, so only the header itself is checked.
    check_header(header, format or "csv")
    saving = choose_save_options(options)
    if saving != SaveOptions() and (folder is None or options.by is not None):
        raise ConfigError(
            "--mode, --single-file, --partition-by, --rows-per-file and --bytes-per-file need "
            "--output and cannot be used with --by"
        )
    if folder is not None:
        # The format is only a guess, because a job can have written its files already.
        chosen = choose_format(folder, None, format or "", saving, has_header=bool(header))
        open_destination(folder, None, saving, chosen).check()
    elif options.by is not None:
        raise ConfigError("--by chooses a file for each result, so it needs --output FOLDER")


def choose_save_options(options: argparse.Namespace) -> SaveOptions:
    """Return the save options that the flags specify. Raises ConfigError if they are invalid."""
    return check_save_options(
        options.mode or "error",
        options.partition_by,
        options.single_file,
        options.rows_per_file,
        options.bytes_per_file,
    )


def save_output(
    job: JobHandle | PipelineHandle[Any],
    options: argparse.Namespace,
    by: Callable[[Any], Any] | None,
) -> None:
    """Save a job's results as the flags specify, and release the job.

    Raises the same errors as ``JobHandle.save``.
    """
    flags = {"header": options.write_header, "single_file": options.single_file}
    flags["mode"] = options.mode or "error"
    if isinstance(job, JobHandle):
        if options.partition_by:
            raise ConfigError(
                f"--partition-by needs rows, but job {short_id(job.id)} has keys and values. "
                "To save one file per key, use --by"
            )
        if options.rows_per_file or options.bytes_per_file:
            raise ConfigError(
                f"--rows-per-file and --bytes-per-file need rows, but job {short_id(job.id)} has "
                "keys and values. Fetch it without these flags"
            )
        job.save(options.output, options.format or "", by=by, **flags)
    elif by is None:
        flags |= {"rows_per_file": options.rows_per_file, "bytes_per_file": options.bytes_per_file}
        job.save(options.output, options.format or "", partition_by=options.partition_by, **flags)
    else:
        raise ConfigError(
            f"--by chooses a file for each key, but job {short_id(job.id)} is a pipeline, "
            "whose items have no keys. Fetch it without --by"
        )
    job.release()


def check_bad_records_file(path: str | None) -> None:
    """Check, before a job starts, that the bad records file is writable. Raises OutputError."""
    if path is None:
        return
    file = Path(path).absolute()
    # Missing folders will be created, so check the nearest path that exists.
    existing = next(filter(os.path.exists, (file, *file.parents)))
    # The path itself must not be a folder, whereas an ancestor must be one.
    has_wrong_type = existing.is_dir() == (existing == file)
    if has_wrong_type or not os.access(existing, os.W_OK):
        raise OutputError(
            f"--bad-records: {path} cannot be written; choose a file in a writable folder"
        )


@dataclass(frozen=True)
class Printer:
    """Prints results to standard output, in the style that the flags select.

    Attributes:
        style: one of the ``TABLE_STYLES``, "json", or "" for plain lines without a header.
        top: if set, print only this many results, choosing those with the largest values.
        head: if set, print only this many results from the start.
        ranks_first: whether the values are dicts, which ``top`` ranks by their first entry.
        notation: how ``top`` reads numerals.
    """

    style: str
    layout: Layout
    top: int | None = None
    head: int | None = None
    ranks_first: bool = False
    notation: Notation = _PLAIN

    def print(self, results: Iterable[Any]) -> None:
        """Print the results. Raises OutputError if they cannot be ranked or written."""
        out = sys.stdout
        layout = self.layout
        style = self.style
        if self.top is not None:
            results = self._rank(map(_as_pair, results), self.top)
        results = islice(results, self.head)
        if not style and out.isatty():
            first = list(islice(results, 1))
            results = chain(first, results)
            style = "table" if first and not isinstance(first[0], str | bytes) else ""
        if style in TABLE_STYLES:
            _write_lines(format_table(results, layout, style), out)
        elif style == "json" and layout.is_flat:
            write_items(map(layout.without_empty_key, results), out, as_json=True)
        elif layout.is_flat:
            _write_lines(map(layout.to_line, results), out)
        elif layout.value_names is None:
            write_items(results, out, as_json=style == "json")
        else:
            write_results(results, out, as_json=style == "json")

    def _rank(self, pairs: Iterable[tuple[Any, Any]], count: int) -> ResultPairs:
        def find_rank(pair: tuple[Any, Any]) -> Any:
            value = next(iter(pair[1].values())) if self.ranks_first else pair[1]
            if type(value) is not str:
                return value
            try:
                return read_number(self.notation.to_number_or_text, value)
            except ValueError as error:
                raise OutputError(f"--top: {error}") from None

        ranked = select_largest(((pair, find_rank(pair)) for pair in pairs), count)
        return [pair for pair, _ in ranked]


def choose_style(options: argparse.Namespace) -> str:
    """Return the :class:`Printer` style that the flags select.

    Raises ConfigError if a table style is combined with ``--output``, which prints nothing.
    """
    style = next((name for name in ("table", "tsv", "csv", "json") if getattr(options, name)), "")
    if options.output is not None and style not in ("", "json"):
        raise ConfigError(
            f"--{style} prints results; to write them to a file, use > FILE, not --output"
        )
    return f"{style}-raw" if options.format == f"{style}-raw" else style


def _as_pair(item: Any) -> tuple[Any, Any]:
    if not isinstance(item, tuple | list) or len(item) != 2:
        raise OutputError(
            f"--top ranks (key, value) pairs, but the pipeline produced the item {shown(item)}. "
            "Remove --top"
        )
    return item[0], item[1]


@contextlib.contextmanager
def use_plain_warnings() -> Iterator[None]:
    """Print warnings as plain messages of the command, without a source location."""

    def write(message: Warning | str, *_: Any, **__: Any) -> None:
        print(f"map-reduce: {message}", file=sys.stderr)

    with warnings.catch_warnings():
        warnings.showwarning = write
        yield


def write_job_started(job: JobControl, flags: str, out: TextIO) -> None:
    """Write the id of a job that has started on a cluster, and the command to cancel it."""
    cancel = f"map-reduce cancel {short_id(job.id)}{flags}"
    out.write(f"map-reduce: job {job.id} started; to cancel it: {cancel}\n")


def write_next_steps(job: JobControl, flags: str, out: TextIO) -> None:
    """Write hints on how to debug or skip a record or key on which a function failed."""
    out.write(
        f"To call the function again in a debugger: map-reduce replay {short_id(job.id)}{flags} "
        f"--pdb\n{SKIP_HINT}\n"
    )


def select_largest(results: Iterable[tuple[Any, Any]], count: int) -> ResultPairs:
    """Return the ``count`` results with the largest values, in descending order.

    Ties are ordered by key if the keys are comparable. NaN ranks below all numbers, and None ranks
    last. The results are processed in batches, so only some thousands are in memory at a time.

    Raises:
        OutputError: two values cannot be compared.
    """
    best: ResultPairs = []
    results = iter(results)
    while batch := list(islice(results, max(count, RESULTS_PER_BATCH))):
        if len(best) == count and {int}.issuperset(type(value) for _, value in (best[-1], *batch)):
            least = best[-1][1]
            batch = [pair for pair in batch if pair[1] >= least]
        best += batch
        with contextlib.suppress(IncomparableError):
            best = in_order(best, itemgetter(0))
        nones = [pair for pair in best if pair[1] is None]
        nans = [pair for pair in best if is_nan(pair[1])]
        numbers = [pair for pair in best if not (pair[1] is None or is_nan(pair[1]))]
        try:
            ordered = in_order(numbers, itemgetter(1), descending=True)
        except IncomparableError as error:
            raise OutputError(
                f"--top: the results cannot be ranked: {error}. "
                "Select one kind of value with --where, or remove --top"
            ) from error
        best = (ordered + nans + nones)[:count]
    return best


def write_results(results: Iterable[tuple[Any, Any]], out: TextIO, *, as_json: bool) -> None:
    """Write one line per result: ``key<TAB>value``, or ``[key, value]`` as JSON.

    Values that JSON cannot represent are written as their ``repr``, and characters that ``out``
    cannot encode are escaped.
    """
    encode = json_encoder(repr)

    def to_line(key: Any, value: Any) -> str:
        try:
            return encode([key, value]) if as_json else f"{escape_newlines(f'{key}')}\t{value}"
        except ValueError as error:
            raise unwritable_error("JSON" if as_json else "text", key, value, str(error)) from error

    _write_lines(starmap(to_line, results), out, as_json=as_json)


def write_items(items: Iterable[Any], out: TextIO, *, as_json: bool) -> None:
    """Write one line per item, with the same fallbacks as :func:`write_results`.

    In text mode, the elements of a tuple are separated by tabs.
    """
    encode = json_encoder(repr)

    def to_line(item: Any) -> str:
        cells = item if isinstance(item, tuple) else (item,)
        if len(cells) > 1 and not as_json:
            cells = (escape_newlines(str(cells[0])), *cells[1:])
        try:
            return encode(item) if as_json else "\t".join(map(str, cells))
        except ValueError as error:
            form = "JSON" if as_json else "text"
            raise unwritable_item_error(form, item, str(error), "Convert it with map()") from error

    _write_lines(map(to_line, items), out, as_json=as_json)


def _write_lines(lines: Iterable[str], out: TextIO, *, as_json: bool = False) -> None:
    """Write lines. Control characters are escaped for a terminal, which would execute them."""
    if out.isatty():
        lines = map(partial(_CONTROLS_IN_JSON.sub, _to_json) if as_json else escape_controls, lines)
    for line in lines:
        try:
            out.write(f"{line}\n")
        except UnicodeEncodeError:
            text = _NON_ASCII.sub(_to_json, line) if as_json else line
            out.write(f"{text.encode(out.encoding, 'backslashreplace').decode(out.encoding)}\n")


def _to_json(match: re.Match[str]) -> str:
    return json.dumps(match[0])[1:-1]


def write_summary(job: JobControl, out: TextIO) -> None:
    """Write a job's cache reuse, its counters, and the records and keys that it skipped."""
    if reuse := job.report.cache:
        out.write(f"map-reduce: cache: {reuse}\n")
    for name, count in sorted(job.counters.items()):
        out.write(escape_controls(f"map-reduce: {name}: {count:,}\n"))
    if total := job.skipped_total:
        # A warning has already reported the number of skipped records, before the results.
        out.write("map-reduce: skipped:\n")
        skipped = job.skipped
        for where, record, error in skipped:
            out.write(escape_controls(f"  {where}{': ' if record else ''}{record}: {error}\n"))
        if total > len(skipped):
            out.write(f"  and {total - len(skipped):,} more\n")
