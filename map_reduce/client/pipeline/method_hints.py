"""Suggests replacements for method names that users know from other libraries."""

from __future__ import annotations

from map_reduce.client.pipeline import steps
from map_reduce.errors import FunctionError
from map_reduce.util.column_names import fold_name

_AGGREGATES = {
    "sum": "sum",
    "mean avg": "mean",
    "min": "min",
    "max": "max",
    "median": "median",
    "std": "stdev",
    "nunique": "count_distinct",
    "quantile approxQuantile": "quantile(0.9)",
}

_NULL_KEYS = "  # a key of None matches nothing"
"""A caveat for join hints, because None keys do match in pandas and in Spark's RDD joins."""

_AS_RDD_JOIN = ".map(lambda pair: ((pair[0] or pair[1])[0], tuple(p and p[1] for p in pair)))"
"""Converts the pairs of whole items from an outer join to Spark's (key, (left, right))."""

_RANDOM_ORDER = "map(lambda item: (random.random(), item)).sort(0).map(lambda pair: pair[1])"

_NAMES = {
    "reduceByKey": "fold_by_key(function, associative=True)",
    "foldByKey": "fold_by_key(function, associative=True)  # it takes no zero value",
    "CombinePerKey": "reduce_by_key(lambda key, values: function(values))",
    "aggregateByKey combineByKey": "reduce_by_key(reducers.mean) or "
    "reduce_by_key(lambda key, values: functools.reduce(function, values, initial))",
    "foldby": "group_by(key)"
    ".map(lambda pair: (pair[0], functools.reduce(function, pair[1], initial)))",
    "groupby groupBy": 'group_by("city") or aggregate("city", total=("amount", reducers.sum))',
    "groupByKey": "reduce_by_key(reducers.collect)",
    "agg": 'aggregate("city", total=("amount", reducers.sum))',
    "countByValue frequencies": 'count_by() or count_by("city")',
    "value_counts": 'count_by("city").sort(1, reverse=True)',
    "countByKey": "count_by(0)",
    "fold treeReduce reduction": "reduce(lambda a, b: a + b, initial=0)",
    "flatMap": "flat_map(function)",
    "explode": 'flat_map(lambda row: [{**row, "tags": tag} for tag in row["tags"] or [None]])',
    "flatten": "flat_map(lambda items: items)",
    "mapPartitions map_partitions": "map_batches(function)",
    "mapInPandas": 'map_batches(function, format="pandas")',
    "mapInArrow": 'map_batches(function, format="arrow")',
    "apply": "map(function)",
    "starmap": "map(lambda item: function(*item))",
    "mapValues": "map_values(function)",
    "flatMapValues": "flat_map(lambda pair: [(pair[0], value) for value in function(pair[1])])",
    "keys": "map(lambda pair: pair[0])",
    "values": "map(lambda pair: pair[1])",
    "collectAsMap": "dict(pipeline.collect())",
    "zipWithIndex": "((item, index) for index, item in enumerate(pipeline))",
    "keyBy": "map(lambda item: (function(item), item))",
    "pluck": 'map(lambda row: row["city"])',
    "foreach": "map(function).count()",
    "foreachPartition foreachBatch write_datasink": "write(function)",
    "where query": 'filter(lambda row: row["amount"] is not None and row["amount"] > 0)',
    "remove": "filter(lambda item: not function(item))",
    "dropna": 'filter(lambda row: None not in row.values() and "" not in row.values())',
    "fillna": 'assign(amount=lambda row: 0 if row["amount"] in (None, "") else row["amount"])',
    "withColumn withColumns with_columns add_column": (
        'assign(double=lambda row: None if row["amount"] is None else 2 * row["amount"])'
    ),
    "astype cast_column": (
        'assign(amount=lambda row: None if row["amount"] in (None, "") else float(row["amount"]))'
    ),
    "withColumnRenamed withColumnsRenamed with_column_renamed with_columns_renamed rename_column "
    "rename_columns": 'rename(city="town")',
    "remove_columns drop_columns exclude": 'drop("city", "amount")',
    "selectExpr loc select_columns": 'select("city", "amount")',
    "pivot pivot_table unstack": 'aggregate(["city", "year"], mean=("amount", '
    'reducers.mean)).to_pandas().pivot(index="city", columns="year", values="mean")',
    "describe summary": 'aggregate(count=("amount", reducers.count), '
    'mean=("amount", reducers.mean), min=("amount", reducers.min), max=("amount", reducers.max))',
    "union unionAll unionByName append": "concat(other)",
    "merge": 'join(other, on="city", merge=True)' + _NULL_KEYS,
    "leftOuterJoin": 'join(other, on=0, how="left")' + _AS_RDD_JOIN + _NULL_KEYS,
    "rightOuterJoin": 'join(other, on=0, how="right")' + _AS_RDD_JOIN + _NULL_KEYS,
    "fullOuterJoin": 'join(other, on=0, how="outer")' + _AS_RDD_JOIN + _NULL_KEYS,
    "subtractByKey": 'join(other, on=0, how="anti")' + _NULL_KEYS,
    "subtract": 'join(other, on=lambda item: (item,), how="anti")',
    "intersection": 'join(other, on=lambda item: (item,), how="semi").distinct()',
    "cartesian crossJoin product": "join(other, on=lambda item: 0)",
    "cogroup groupWith": "reduce_by_key(reducers.collect)"
    '.join(other.reduce_by_key(reducers.collect), on=0, how="outer")'
    + _AS_RDD_JOIN
    + ".map_values(lambda sides: (sides[0] or [], sides[1] or []))"
    + _NULL_KEYS,
    "dropDuplicates drop_duplicates unique": 'distinct() or distinct("city")',
    "orderBy sortBy": 'sort("amount") or sort("amount", reverse=True)',
    "sort_values": 'sort(lambda row: (row["amount"] is None, row["amount"])) or '
    'sort("amount", reverse=True)',
    "sortByKey": "sort(0)",
    "nlargest topk": 'top(5, key="amount")',
    "nsmallest takeOrdered": 'filter(lambda row: row["amount"] is not None).sort("amount").take(5)',
    "head iloc take_batch": "take(5) or show(5) or limit(5)",
    "columns dtypes printSchema info column_names features": "schema() or show(5)",
    "shape num_rows count_rows": "count()",
    "isEmpty empty": "take(1) == []",
    "first": "take(1)[0]",
    "takeSample": f"{_RANDOM_ORDER}.take(5)",
    "shuffle random_shuffle randomize_block_order": _RANDOM_ORDER,
    "train_test_split randomSplit random_split split split_proportionately": "assign(is_test="
    'lambda row: zlib.crc32(str(row["id"]).encode()) % 100 < 20)'
    "  # to split the items into train and test, import zlib and filter by this column",
    "shard": 'save("out", rows_per_file=1000)  # saves shards of up to 1,000 rows',
    "dedup deduplicate": 'distinct("text")  # removes exact duplicates',
    "minhash minhash_dedup": "flat_map(function).reduce_by_key(reducers.collect)  # if function "
    "yields (MinHash band, id) pairs, the ids of each result are near duplicates",
    "random_sample": "sample(0.1)",
    "repartition into_partitions": "rebalance()",
    "cache checkpoint materialize": "persist()",
    "unpersist": "release()",
    "compute tolist to_list to_pylist take_all": "collect()",
    "iter_rows to_iterable_dataset": "stream()",
    "iter_batches batch": "map_batches(lambda batch: [batch], size=64).stream()",
    "toPandas to_dataframe toDF": "to_pandas()",
    "toArrow to_polars": "to_arrow()",
    "write_sql write_database": 'to_sql("sqlite:///out.db", "table")',
    "to_parquet write_parquet save_to_disk": 'save("out", format="parquet")',
    "to_csv write_csv": 'save("out", format="csv")',
    "to_excel write_excel": 'to_pandas().to_excel("out.xlsx", index=False)',
    "to_json write_json": 'save("out", format="jsonl")',
    "saveAsTextFile to_textfiles": 'map(str).save("out", format="lines")',
    "visualize toDebugString": "explain()",
    **{
        names: f'aggregate(x=("amount", reducers.{reducer})).collect()[0]["x"] or '
        f'aggregate(x=(lambda number: number, reducers.{reducer})).collect()[0]["x"]'
        for names, reducer in _AGGREGATES.items()
    },
}

METHOD_HINTS = {name: hint for names, hint in _NAMES.items() for name in names.split()}
"""Maps method names from other libraries to the equivalent pipeline code."""

_GROUP_NAMES = {
    "agg": 'aggregate(key, total=("amount", reducers.sum))',
    "size": "aggregate(key, size=reducers.count)",
    "describe summary": 'aggregate(key, count=("amount", reducers.count), '
    'mean=("amount", reducers.mean), min=("amount", reducers.min), max=("amount", reducers.max))',
    "unique": 'aggregate(key, x=("amount", lambda _, values: list(dict.fromkeys(values))))',
    "value_counts": "map_groups(key, lambda frame: frame.value_counts().reset_index(), "
    'format="pandas")',
    "first": "map_groups(key, lambda rows: rows[:1])",
    "last": "map_groups(key, lambda rows: rows[-1:])",
    "head": "map_groups(key, lambda rows: rows[:2])",
    "tail": "map_groups(key, lambda rows: rows[-2:])",
    **{
        name: f'map_groups(key, lambda frame: frame.{name}(2, "amount"), format="pandas")'
        for name in ("nlargest", "nsmallest")
    },
    **{
        name: f'map_groups(key, lambda frame: frame.assign(x=frame["amount"].{name}()), '
        'format="pandas")'
        for name in ("cumsum", "shift", "diff", "rank")
    },
    "apply transform applyInPandas": 'map_groups(key, function, format="pandas")',
    **{
        names: f'aggregate(key, x=("amount", reducers.{reducer}))'
        for names, reducer in _AGGREGATES.items()
    },
}

GROUP_HINTS = {name: hint for names, hint in _GROUP_NAMES.items() for name in names.split()}
"""Maps methods that operate on each group to the code that replaces ``group_by(key)`` as well."""

_COUNT_NAMES = {
    "sort_values orderBy sortBy": "sort(1) or sort(1, reverse=True)",
    "nlargest topk most_common": "top(2, key=1)",
    "nsmallest takeOrdered": "sort(1).take(2)",
    "to_dict": "dict(pipeline.collect())",
}

COUNT_HINTS = {name: hint for names, hint in _COUNT_NAMES.items() for name in names.split()}
"""Maps method names to the equivalent code for the (key, count) pairs of ``count_by``."""

_SERVER_NAMES = {
    "starmap": "list(server.map(lambda item: function(*item), items))",
    "imap": "server.map(function, items)",
    "imap_unordered": "server.map(function, items, ordered=False)",
    "map_async starmap_async apply apply_async join terminate": "pool = server.pool() once, and "
    "use that pool as a multiprocessing.Pool",
    "submit shutdown": "executor = server.executor() once, and use that executor for all calls",
    "parallelize from_sequence from_items from_list from_pylist": "server.read(items)",
    "load_dataset read_json": 'server.read(JsonLines("data/*.jsonl.gz"))',
    "from_pandas from_arrow from_polars createDataFrame": "server.read(frame)",
    "read_excel": 'server.read(Excel("data.xlsx"))',
    "read_parquet scan_parquet": 'server.read(Parquet("data"))',
    "read_csv scan_csv": 'server.read(Csv("data.csv", types="infer"))',
    "textFile read_text": 'server.read("data.txt")',
}

SERVER_METHOD_HINTS = {
    name: hint for names, hint in _SERVER_NAMES.items() for name in names.split()
}
"""Maps method names of pools, executors and Spark contexts to the equivalent ``server`` code."""


def find_method_hint(name: str, last: steps.Step) -> str:
    """Return a hint for a missing method of a pipeline that ends with ``last``, or ""."""
    if isinstance(last, steps.GroupStep) and (hint := find_hint(name, GROUP_HINTS)):
        key = [*last.key] if isinstance(last.key, tuple) else last.key
        written = "key" if callable(key) else repr(key)
        code = hint.removeprefix("; write ").replace("(key,", f"({written},", 1)
        return (
            f"; instead of group_by({written}), write {code}\n"
            "  group_by gives (key, items) pairs, and map_values(function) transforms their lists"
        )
    if isinstance(last, steps.CountStep) and (hint := find_hint(name, COUNT_HINTS)):
        return hint
    return find_hint(name, METHOD_HINTS)


def find_hint(name: str, hints: dict[str, str]) -> str:
    """Return the hint for a public name, ignoring case and underscores, or "" if there is none."""
    for known, hint in hints.items():
        if fold_name(known) == fold_name(name) and not name.startswith("_"):
            return f"; write {hint}"
    return ""


def reject_model_class(function: object, method: str = "map_batches") -> None:
    """Raise FunctionError if a method on batches is given a class with callable instances.

    Ray Data accepts such a class for a model. A class whose constructor can turn a batch into items
    is accepted like any other function.
    """
    if not isinstance(function, type) or type(function).__call__ is not type.__call__:
        return
    defined = {name for base in function.__mro__[:-1] for name in vars(base)}
    gives_items = {"__new__", "__iter__", "__getitem__", "__await__", "__arrow_c_stream__"}
    if "__call__" in defined and not defined & gives_items:
        name = function.__name__
        raise FunctionError(
            f"{method} needs a function, but {name} is a class. To make one instance in each "
            f"worker, write get_model = per_worker(lambda: {name}()) and "
            f"{method}(lambda batch: get_model()(batch))"
        )
