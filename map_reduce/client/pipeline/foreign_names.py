"""Says what to write instead of the methods that people know from Spark, Dask and pandas."""

from __future__ import annotations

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
    "reduceByKey foldByKey aggregateByKey combineByKey foldby": "reduce_by_key(reducers.sum)",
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
    "keyBy": "map(lambda item: (function(item), item))",
    "pluck": 'map(lambda row: row["city"])',
    "foreach": "map(function).count()",
    "where query": 'filter(lambda row: row["amount"] > 0)',
    "remove": "filter(lambda item: not function(item))",
    "dropna": "filter(lambda row: None not in row.values())",
    "fillna": 'assign(amount=lambda row: 0 if row["amount"] is None else row["amount"])',
    "withColumn withColumns": 'assign(double=lambda row: 2 * row["amount"])',
    "astype": 'assign(amount=lambda row: float(row["amount"]))',
    "withColumnRenamed rename": 'select("amount", town="city")',
    "drop selectExpr": 'select("city", "amount")',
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
    "head": "take(5) or show(5) or limit(5)",
    "columns schema dtypes printSchema": "take(1) or show(5)",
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
