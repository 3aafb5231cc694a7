"""Suggests replacements for keyword arguments that users know from other libraries."""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from typing import Any

from map_reduce.errors import did_you_mean, shown
from map_reduce.util.column_names import fold_name

_CALL_STEPS = "map filter flat_map map_batches with_column"
_CALLS = f"server.map {_CALL_STEPS} map_values map_groups"
_SHUFFLES = "group_by map_groups count_by reduce_by_key fold_by_key distinct sort join rebalance"
_ONE_KEY = "distinct group_by count_by sort"
_CSV = "server.read Csv"
_TABLES = f"{_CSV} Excel Parquet JsonLines JsonArray"
_INPUTS = f"{_TABLES} Files TextRecords WholeFiles"
_RUNS = f"ServerInterface server.read server.startup {_CALLS} collect"

KEYWORD_HINTS = {
    # Running
    (
        _RUNS,
        "slots workers n_workers num_workers max_workers n_jobs processes num_proc num_cpus cores",
    ): "write ServerInterface(slots=4)  # the number of worker processes on this machine",
    (_RUNS, "progress show_progress progress_bar verbose"): "write ServerInterface(progress=True)",
    ("server.map server.read server.startup", "timeout"): "write options=Options(timeout_s=60)",
    (f"{_CALL_STEPS} map_values map_groups", "timeout"): (
        "write server.read(data, options=Options(timeout_s=60))"
    ),
    ("server.map server.read server.startup", "num_gpus gpus"): (
        "write options=Options(gpus_per_worker=1)"
    ),
    (_CALL_STEPS, "num_gpus gpus"): "write server.read(data, options=Options(gpus_per_worker=1))",
    (f"server.map {_CALL_STEPS}", "retries max_retries"): (
        "write retry=3  # the maximum number of attempts"
    ),
    (f"server.map {_CALL_STEPS}", "max_concurrency"): "write concurrency=8",
    ("server.map", "return_as unordered"): (
        "write ordered=False  # yields the results as soon as they are ready"
    ),
    ("server.map", "chunksize batch_size"): (
        "remove it: the batch size adapts to how long the calls take"
    ),
    (
        f"server.read {_SHUFFLES}",
        "num_partitions npartitions num_slices min_partitions parallelism override_num_blocks",
    ): "remove it: the number of tasks is chosen automatically",
    # Steps
    (f"server.map {_CALL_STEPS} map_groups", "args kwargs fn_args fn_kwargs"): (
        "write functools.partial(function, factor=2)  # in place of the function"
    ),
    ("map", "batched batch_size"): "write map_batches(function, size=100)",
    ("map filter flat_map", "axis"): "remove it: the function receives one row at a time",
    ("map_batches write", "batch_size chunksize"): "write size=100",
    ("map_batches write", "batch_format"): (
        'write format="pandas"  # each frame is only a part of the table; for a lag or a window, '
        "use map_groups"
    ),
    ("map_groups", "batch_format"): 'write format="pandas"',
    ("sort", "by columns keyfunc"): 'write sort(["city", "amount"])',
    ("sort", "ascending descending asc desc"): (
        'write sort("amount", reverse=True)  # for descending order'
    ),
    ("sort", "na_position nulls_last"): (
        'write sort(lambda row: (row["amount"] is None, row["amount"]))  # puts None last'
    ),
    ("top", "by columns k num"): 'write top(2, key="amount")',
    ("top", "ascending descending reverse largest"): (
        'write filter(lambda row: row["amount"] is not None).sort("amount").take(2)'
        "  # for the smallest; top gives the largest"
    ),
    ("sample", "frac"): "write sample(0.1)",
    ("sample", "n k num size"): (
        "write top(2, key=lambda item: random.random())  # a list of exactly 2 items; import random"
    ),
    ("sample", "random_state"): "write seed=1",
    ("sample", "replace with_replacement"): "remove it: sample never selects an item twice",
    ("distinct", "subset by on columns keys"): 'write distinct(["city"])',
    ("distinct", "keep"): (
        'write sort("id", reverse=True).distinct("city")  # for the last row; distinct keeps the '
        "first"
    ),
    ("group_by count_by", "by on column columns keys subset"): 'write key="city"',
    ("group_by count_by", "dropna"): (
        'write filter(lambda row: row["city"] is not None)  # before this step; None is a key too'
    ),
    ("count_by", "sort ascending descending"): 'write count_by("city").sort(1, reverse=True)',
    ("join", "by key keys using"): 'write join(other, on="city", merge=True)',
    ("join", "join_type kind"): 'write how="left"',
    ("join", "suffix suffixes lsuffix rsuffix left_suffix right_suffix"): (
        'write join(other, on="city", merge=True).rename(id_right="other_id")'
        "  # a duplicate name gets the suffix _right"
    ),
    ("drop", "columns cols labels axis"): 'write drop("city", "amount")',
    ("sort distinct drop", "inplace"): "remove it: each step returns a new pipeline",
    (
        "sort distinct sample concat group_by save to_sql Csv Excel",
        "index index_col ignore_index as_index",
    ): "remove it: rows have no index",
    # Saving
    ("save", "partition_cols partition_on"): 'write partition_by="city"',
    ("save", "max_rows_per_file max_records_per_file"): "write rows_per_file=2",
    ("save", "overwrite append if_exists"): 'write mode="overwrite"  # or "append"',
    ("save", "compression"): 'write save("out", format="csv.gz")  # or "jsonl.gz"',
    ("save", "columns"): 'write select("city", "amount").save("out")',
    ("save", "sep separator delimiter"): (
        'write to_pandas().to_csv("out.csv", sep=";", index=False)  # save always writes commas'
    ),
    ("to_sql", "if_exists if_table_exists"): 'write mode="overwrite"  # or "append"',
    ("to_sql", "name con connection table_name"): 'write to_sql("sqlite:///out.db", "table")',
    # Reading
    (_CSV, "sep separator delimiter"): 'write Csv("data.csv", separator=";")',
    (_CSV, "types dtype dtypes schema schema_overrides converters"): (
        'write Csv("data.csv", types={"amount": float})'
    ),
    (_CSV, "infer_schema"): 'write Csv("data.csv", types="infer")',
    (_CSV, "parse_dates try_parse_dates"): (
        'remove it: with Csv("data.csv", types="infer"), a day becomes a datetime.date'
    ),
    (_CSV, "header has_header names column_names new_columns"): (
        'write Csv("data.csv", header=["town", "total"])  # for a file without a header row'
    ),
    (_CSV, "missing na_values null_values null_value"): (
        'write Csv("data.csv", types="infer", missing=["N/A"])'
    ),
    ("Csv Excel", "skiprows"): "write skip_lines=1",
    ("Csv", "escapechar"): r'write escape="\\"',
    ("Csv Parquet", "usecols"): 'write columns=["city"]',
    ("server.read Excel JsonLines JsonArray", "columns usecols"): (
        'write server.read(data).select("city", "amount")'
    ),
    ("server.read Excel", "sheet sheet_name"): 'write Excel("data.xlsx", sheet="May")',
    ("server.read", "format"): 'write Csv("data.csv")  # or JsonLines, Parquet or Excel',
    ("server.read", "encoding"): 'write Csv("data.csv", encoding="cp1252")  # for lines, use Files',
    ("JsonArray", "record_path field"): 'write array="results"',
    ("Sql", "partition_column partition_on index_col"): 'write split_by="id"',
    ("server.read Parquet", "filter filters"): (
        'write server.read(data).filter(lambda row: row["city"] == "Rome")'
    ),
    (_INPUTS, "nrows limit"): "write server.read(data).limit(2)",
    (_TABLES, "on_bad_lines ignore_errors"): (
        'write server.read(data, options=Options(on_bad_record="skip"))'
    ),
    (_INPUTS, "compression"): "remove it: compression is detected automatically",
    (f"{_INPUTS} Sql", "chunksize blocksize low_memory"): (
        "remove it: the input is always read in chunks"
    ),
}
"""Maps (our functions, keywords) to a hint. Keywords match regardless of case and underscores."""

CALL_LIMITS = ("concurrency", "rate", "retry", "calls_max")
"""The fields of ``Options`` that a pipeline accepts only as arguments of a step."""

OTHER_OPTIONS = (
    "on_bad_record",
    "timeout_s",
    "memory_mb_max",
    "backups",
    "priority",
    "result_ttl_s",
    "profile",
    "cache",
    "workers_per_node",
    "gpus_per_worker",
    "on_package_mismatch",
    "seed",
    "divide_by_time",
    "separate_items",
)
"""The remaining fields of ``Options``, which this layer cannot import."""


def explain_call(method: Callable[..., Any], keywords: Mapping[str, Any], message: str) -> str:
    """Return the error message for a call whose arguments do not match the method's signature.

    It has one line for each unknown keyword. Without any, it is Python's ``message``.
    """
    parameters = inspect.signature(method).parameters.values()
    if any(one.kind is one.VAR_KEYWORD for one in parameters):
        return message
    named = (inspect.Parameter.POSITIONAL_OR_KEYWORD, inspect.Parameter.KEYWORD_ONLY)
    known = [one.name for one in parameters if one.kind in named and one.name != "self"]
    function = name_function(method)
    lines = [
        f"{function}() got an unexpected keyword argument {name!r}"
        f"{_explain_keyword(function, name, value, known)}"
        for name, value in keywords.items()
        if name not in known
    ]
    if not lines and function in _ONE_KEY.split() and "positional arguments but" in message:
        return f'{message}; for several columns, write {function}(["city", "year"])'
    return "\n".join(lines) or message


def name_function(method: Callable[..., Any]) -> str:
    """Return a method's name as users write it, such as "Csv", "server.map" or "sort"."""
    owner, _, name = method.__qualname__.rpartition(".")
    if name == "__init__":
        return owner
    return f"server.{name}" if owner == "ServerInterface" else name


def _explain_keyword(function: str, name: str, value: object, known: list[str]) -> str:
    if hint := _find_hint(function, name) or _find_option_hint(function, name, value):
        return f"; {hint}"
    return f"{did_you_mean(name, known)}; it accepts {', '.join(known) or 'no keywords'}"


def _find_hint(function: str, name: str) -> str:
    for (functions, names), hint in KEYWORD_HINTS.items():
        if function in functions.split() and fold_name(name) in map(fold_name, names.split()):
            return hint
    return ""


def _find_option_hint(function: str, name: str, value: object) -> str:
    """Return where to pass a field of ``Options``, or "" if ``name`` is not such a field."""
    if name not in (*CALL_LIMITS, *OTHER_OPTIONS):
        return ""
    argument = f"{name}={shown(value)}"
    if function in ("server.map", "server.startup"):
        return f"write options=Options({argument})"
    # The server's other methods start no pipeline, and executors support only some options.
    if function.startswith("server.") and function != "server.read":
        return ""
    if name in CALL_LIMITS:
        return f"write map(function, {argument})"
    return f"write server.read(data, options=Options({argument}))"
