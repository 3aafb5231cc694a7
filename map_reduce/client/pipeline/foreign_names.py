"""Says what to write instead of the methods that people know from other libraries."""

from __future__ import annotations

from map_reduce.errors import shown
from map_reduce.job import Options

_AGGREGATES = {
    "sum": "sum",
    "mean avg": "mean",
    "min": "min",
    "max": "max",
    "median": "median",
    "std stdev": "stdev",
    "nunique": "count_distinct",
    "quantile approxQuantile": "quantile(0.9)",
}

_NAMES = {
    "reduceByKey": "reduce_by_key(reducers.sum) or "
    "reduce_by_key(lambda key, values: functools.reduce(function, values))",
    "foldByKey aggregateByKey combineByKey foldby": "reduce_by_key(reducers.mean) or "
    "reduce_by_key(lambda key, values: functools.reduce(function, values, initial))",
    "groupby groupBy": 'group_by("city") or aggregate("city", total=("amount", reducers.sum))',
    "groupByKey": "reduce_by_key(reducers.collect)",
    "agg": 'aggregate("city", total=("amount", reducers.sum))',
    "countByValue frequencies value_counts": 'count_by() or count_by("city")',
    "countByKey": "count_by(0)",
    "fold treeReduce reduction": "reduce(lambda a, b: a + b, initial=0)",
    "flatMap explode": "flat_map(function)",
    "flatten": "flat_map(lambda items: items)",
    "mapPartitions map_partitions mapInPandas mapInArrow": "map_batches(function)",
    "apply": "map(function)",
    "starmap": "map(lambda item: function(*item))",
    "mapValues": "map(lambda pair: (pair[0], function(pair[1])))",
    "keys": "map(lambda pair: pair[0])",
    "values": "map(lambda pair: pair[1])",
    "collectAsMap": "dict(pipeline.collect())",
    "zipWithIndex": "((item, index) for index, item in enumerate(pipeline))",
    "keyBy": "map(lambda item: (function(item), item))",
    "pluck": 'map(lambda row: row["city"])',
    "foreach": "map(function).count()",
    "where query": 'filter(lambda row: row["amount"] > 0)',
    "remove": "filter(lambda item: not function(item))",
    "dropna": "filter(lambda row: None not in row.values())",
    "fillna": 'assign(amount=lambda row: 0 if row["amount"] is None else row["amount"])',
    "withColumn withColumns": 'assign(double=lambda row: 2 * row["amount"])',
    "astype": 'assign(amount=lambda row: float(row["amount"]))',
    "withColumnRenamed withColumnsRenamed": 'rename(city="town")',
    "selectExpr loc": 'select("city", "amount")',
    "pivot pivot_table crosstab unstack": 'aggregate(["city", "year"], total=("amount", '
    'reducers.sum)).to_pandas().pivot(index="city", columns="year", values="total")',
    "describe summary": 'aggregate(rows=reducers.count, mean=("amount", reducers.mean), '
    'least=("amount", reducers.min), most=("amount", reducers.max))',
    "union unionAll unionByName append": "concat(other)",
    "merge": 'join(other, on="city", merge=True)',
    "leftOuterJoin": 'join(other, on=0, how="left")',
    "rightOuterJoin": 'join(other, on=0, how="right")',
    "fullOuterJoin": 'join(other, on=0, how="outer")',
    "subtractByKey": 'join(other, on=0, how="anti")',
    "dropDuplicates drop_duplicates unique": 'distinct() or distinct("city")',
    "orderBy sortBy sort_values": 'sort("amount", reverse=True)',
    "sortByKey": "sort(0)",
    "nlargest topk": 'top(5, key="amount")',
    "nsmallest takeOrdered": 'sort("amount").take(5)',
    "head iloc": "take(5) or show(5) or limit(5)",
    "columns dtypes printSchema info": "schema() or show(5)",
    "shape size": "count()",
    "isEmpty empty": "take(1) == []",
    "first": "take(1)[0]",
    "random_sample": "sample(0.1)",
    "repartition coalesce": "rebalance()",
    "cache checkpoint": "persist()",
    "unpersist": "release()",
    "compute tolist to_list": "collect()",
    "toPandas to_dataframe toDF": "to_pandas()",
    "toArrow": "to_arrow()",
    "write to_parquet": 'save("out", format="parquet")',
    "to_csv": 'save("out", format="csv")',
    "to_json": 'save("out", format="jsonl")',
    "saveAsTextFile to_textfiles": 'map(str).save("out", format="lines")',
    "visualize toDebugString": "explain()",
    **{
        names: f'aggregate({reducer.partition("(")[0]}=("amount", reducers.{reducer}))'
        for names, reducer in _AGGREGATES.items()
    },
}

ADVICE = {name: advice for names, advice in _NAMES.items() for name in names.split()}
"""For each foreign name, the calls that do the same here."""

_SERVER_NAMES = {
    "starmap": "list(server.map(lambda item: function(*item), items))",
    "imap": "server.map(function, items)",
    "imap_unordered": "server.map(function, items, ordered=False)",
    "map_async": "server.read(items).map(function).start()",
    "submit apply_async": "server.executor().submit(function, item)",
    "parallelize from_sequence": "server.read(items)",
    "textFile read_text": 'server.read("data.txt")',
}

SERVER_ADVICE = {name: advice for names, advice in _SERVER_NAMES.items() for name in names.split()}
"""The same for the methods of a pool, an executor or a Spark context."""


def advise_on_keyword(name: str, value: object) -> str:
    """Return what to do about a keyword that ``server.map`` does not have; "" if it is unknown."""
    if name in ("chunksize", "batch_size"):
        return "leave it out: the size of batches adapts to the time that the calls take"
    if name in Options.__struct_fields__:
        return f"write options=Options({name}={shown(value)})"
    return ""
