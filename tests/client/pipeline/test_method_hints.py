"""Runs the replacements that we suggest for other libraries' methods, on data with nulls.

Each case holds the expected result of the other library's method, computed with pandas if possible
and otherwise in plain Python. A hint of the form "a or b" has one result for each alternative.
"""

import ast
import functools
import json
import operator
import random
import zlib
from itertools import chain

import pytest

from map_reduce import Csv, Excel, JsonLines, Parquet, Pipeline, reducers
from map_reduce.client.pipeline.method_hints import (
    COUNT_HINTS,
    GROUP_HINTS,
    METHOD_HINTS,
    SERVER_METHOD_HINTS,
)
from map_reduce.errors import ConfigError

pandas = pytest.importorskip("pandas")
pyarrow = pytest.importorskip("pyarrow")

CITIES = ["Rome", "Oslo", None, "Rome", "Rome", "Oslo", "Bern", "Rome"]
AMOUNTS = [5.0, None, 7.0, -2.0, 9.0, 1.0, None, 4.0]
ROWS = [
    {"id": number, "city": city, "year": 2020 + number % 2, "amount": amount}
    for number, (city, amount) in enumerate(zip(CITIES, AMOUNTS, strict=True))
]
FRAME = pandas.DataFrame(ROWS)
PAIRS = [("a", 2), (None, 3), ("a", 4), ("b", 5)]
OTHER = [("a", 4), (None, 3), ("c", 6)]
MATCHES = [("a", (2, 4)), ("a", (4, 4))]
LEFT_ONLY = [(None, (3, None)), ("b", (5, None))]
RIGHT_ONLY = [(None, (None, 3)), ("c", (None, 6))]
TAGS = [{"tags": ["a", "b"]}, {"tags": []}, {"tags": None}]
CITY_CODES = [{"city": "Rome", "code": 1}, {"city": None, "code": 2}]

# As in Spark and SQL, missing keys form a group, and a sum of no values is missing.
GROUPS = FRAME.groupby("city", dropna=False)
TOTALS = GROUPS.amount.sum(min_count=1).reset_index(name="total")


def plain(value):
    """Convert pipelines, iterators and frames to lists, with None for missing cells."""
    if isinstance(value, pyarrow.Table):
        return value.to_pylist()
    if isinstance(value, pandas.DataFrame):
        frame = value.reset_index() if value.index.name else value
        return frame.astype(object).where(frame.notna(), None).to_dict("records")
    return list(value) if isinstance(value, Pipeline) or hasattr(value, "__next__") else value


class AnyOrder:
    def __init__(self, items):
        self.items = list(plain(items))

    def __eq__(self, found):
        counts_match = all(found.count(item) == self.items.count(item) for item in self.items)
        return counts_match and len(found) == len(self.items)


class Satisfies:
    def __init__(self, condition):
        self.condition = condition

    def __eq__(self, found):
        return self.condition(found)


def saved(load, expected):
    """The expected contents of the files whose paths ``save`` returns."""
    return Satisfies(lambda paths: [row for path in paths for row in plain(load(path))] == expected)


def read_json(path):
    return [json.loads(line) for line in path.read_text().splitlines()]


def case(*results, items=ROWS, **variables):
    return results, items, variables


def aggregate_case(value):
    return case(pytest.approx(value), pytest.approx(value), second_items=AMOUNTS)


CASES = {
    "CombinePerKey": case(AnyOrder([("a", 6), (None, 3), ("b", 5)]), items=PAIRS, function=sum),
    "reduceByKey foldByKey": case(
        AnyOrder([("a", 8), (None, 3), ("b", 5)]),
        items=PAIRS,
        function=operator.mul,
    ),
    "aggregateByKey combineByKey": case(
        AnyOrder([("a", 3), (None, 3), ("b", 5)]),
        AnyOrder([("a", 8), (None, 3), ("b", 5)]),
        items=PAIRS,
        function=operator.mul,
        initial=1,
    ),
    "foldby": case(
        AnyOrder([("a", 6), (None, 3), ("b", 5)]),
        items=PAIRS,
        key=0,
        function=lambda total, pair: total + pair[1],
        initial=0,
    ),
    "groupby groupBy": case(
        AnyOrder([(city, [row for row in ROWS if row["city"] == city]) for city in {*CITIES}]),
        AnyOrder(TOTALS),
    ),
    "groupByKey": case(AnyOrder([("a", [2, 4]), (None, [3]), ("b", [5])]), items=PAIRS),
    "agg": case(AnyOrder(TOTALS)),
    "value_counts": case(
        [*FRAME.city.dropna().value_counts().items()], items=[row for row in ROWS if row["city"]]
    ),
    "countByValue frequencies": case(
        AnyOrder([*pandas.Series(CITIES, dtype=object).value_counts(dropna=False).items()]),
        AnyOrder([(city, CITIES.count(city)) for city in {*CITIES}]),
        items=CITIES,
        second_items=ROWS,
    ),
    "countByKey": case(AnyOrder([("a", 2), (None, 1), ("b", 1)]), items=PAIRS),
    "fold treeReduce reduction": case(6, items=[1, 2, 3]),
    "flatMap": case([1, None], items=[[1, None], []], function=list),
    "explode": case(pandas.DataFrame(TAGS).explode("tags"), items=TAGS),
    "flatten": case([1, None], items=[[1, None], []]),
    "mapPartitions map_partitions": case(ROWS, function=list),
    "mapInPandas": case(FRAME.dropna(), function=lambda frame: frame.dropna()),
    "mapInArrow": case(FRAME.dropna(), function=lambda table: table.drop_null()),
    "apply": case([*FRAME.apply(len, axis=1)], function=len),
    "starmap": case([False] * 4, items=PAIRS, function=operator.eq),
    "mapValues": case([("a", "None")], items=[("a", None)], function=str),
    "flatMapValues": case([("a", 1), ("a", None)], items=[("a", [1, None])], function=list),
    "keys": case(["a", None, "a", "b"], items=PAIRS),
    "values": case([2, 3, 4, 5], items=PAIRS),
    "collectAsMap": case(dict(PAIRS), items=PAIRS),
    "zipWithIndex": case([(None, 0), ("a", 1)], items=[None, "a"]),
    "keyBy": case([("None", None)], items=[None], function=str),
    "pluck": case(CITIES),
    "foreach": case(len(ROWS), function=lambda row: None),
    "where query": case(FRAME.query("amount > 0")),
    "remove": case([None, None], items=AMOUNTS, function=bool),
    "dropna": case(FRAME.dropna()),
    "fillna": case(FRAME.fillna({"amount": 0})),
    "withColumn withColumns with_columns add_column": case(FRAME.assign(double=2 * FRAME.amount)),
    "astype cast_column": case(FRAME.astype({"amount": float})),
    "withColumnRenamed withColumnsRenamed with_column_renamed with_columns_renamed rename_column "
    "rename_columns": case(FRAME.rename(columns={"city": "town"})),
    "remove_columns drop_columns exclude": case(FRAME.drop(columns=["city", "amount"])),
    "selectExpr loc select_columns": case(FRAME.loc[:, ["city", "amount"]]),
    "pivot pivot_table unstack": case(
        AnyOrder(FRAME.pivot_table("amount", "city", "year", dropna=False))
    ),
    "describe summary": case([FRAME.amount.describe()[["count", "mean", "min", "max"]].to_dict()]),
    "union unionAll unionByName append": case(PAIRS + OTHER, items=PAIRS),
    # The hints for joins state that None keys match nothing.
    "merge": case(
        AnyOrder(FRAME.merge(pandas.DataFrame(CITY_CODES).dropna(), on="city")), other=CITY_CODES
    ),
    "leftOuterJoin": case(AnyOrder(MATCHES + LEFT_ONLY), items=PAIRS),
    "rightOuterJoin": case(AnyOrder(MATCHES + RIGHT_ONLY), items=PAIRS),
    "fullOuterJoin": case(AnyOrder(MATCHES + LEFT_ONLY + RIGHT_ONLY), items=PAIRS),
    "subtractByKey": case(AnyOrder([(None, 3), ("b", 5)]), items=PAIRS),
    "subtract": case(AnyOrder([2, 2]), items=[None, 1, 2, 2], other=[None, 1]),
    "intersection": case(AnyOrder([None, 1]), items=[None, 1, 1, 2], other=[None, 1]),
    "cogroup groupWith": case(
        AnyOrder([("a", ([2, 4], [4])), (None, ([3], [])), ("b", ([5], []))]),
        items=PAIRS,
        other=OTHER[:1],
    ),
    "cartesian crossJoin product": case(
        AnyOrder([(a, b) for a in PAIRS for b in OTHER]), items=PAIRS
    ),
    "dropDuplicates drop_duplicates unique": case(
        AnyOrder(FRAME), AnyOrder(FRAME.drop_duplicates("city")), items=2 * ROWS
    ),
    "orderBy sortBy": case(
        FRAME.sort_values("amount", na_position="first"),
        FRAME.sort_values("amount", ascending=False),
    ),
    "sort_values": case(FRAME.sort_values("amount"), FRAME.sort_values("amount", ascending=False)),
    "sortByKey": case([(None, 3), ("a", 2), ("a", 4), ("b", 5)], items=PAIRS),
    "nlargest topk": case(FRAME.nlargest(5, "amount")),
    "nsmallest takeOrdered": case(FRAME.nsmallest(5, "amount")),
    "head iloc take_batch": case(FRAME.head(), None, FRAME.head()),
    "columns dtypes printSchema info column_names features": case(
        Satisfies(lambda schema: [*schema] == [*FRAME.columns]), None
    ),
    "shape num_rows count_rows": case(FRAME.shape[0]),
    "isEmpty empty": case(False, items=[None]),
    "first": case(ROWS[0]),
    "takeSample": case(AnyOrder(PAIRS), items=PAIRS),
    "shuffle random_shuffle randomize_block_order": case(
        Satisfies(lambda found: found != sorted(found) == [*range(50)]), items=range(50)
    ),
    "train_test_split randomSplit random_split split split_proportionately": case(
        Satisfies(lambda rows: 150 < sum(row["is_test"] for row in rows) < 250),
        items=[{"id": number} for number in range(1000)],
    ),
    "shard": case(saved(read_json, ROWS)),
    "dedup deduplicate": case(
        AnyOrder([{"text": None}, {"text": ""}]), items=2 * [{"text": None}, {"text": ""}]
    ),
    "minhash minhash_dedup": case(
        AnyOrder([("band", [1, 2])]), items=[1, 2], function=lambda number: [("band", number)]
    ),
    "random_sample": case(Satisfies(lambda found: 30 < len(found) < 200), items=[None] * 1000),
    "repartition into_partitions cache checkpoint materialize compute tolist to_list to_pylist "
    "take_all iter_rows to_iterable_dataset toPandas to_dataframe toDF toArrow to_polars": case(
        ROWS
    ),
    "unpersist": case(None, is_persisted=True),
    "iter_batches batch": case(Satisfies(lambda batches: [*chain(*batches)] == ROWS)),
    "write_sql write_database": case(len(ROWS)),
    "foreachPartition foreachBatch write_datasink": case([ROWS], function=list),
    "to_parquet write_parquet save_to_disk": case(saved(pandas.read_parquet, ROWS)),
    "to_csv write_csv": case(saved(pandas.read_csv, ROWS)),
    "to_excel write_excel": case(Satisfies(lambda _: plain(pandas.read_excel("out.xlsx")) == ROWS)),
    "to_json write_json": case(saved(read_json, ROWS)),
    "saveAsTextFile to_textfiles": case(
        saved(lambda path: path.read_text().splitlines(), [*map(str, ROWS)])
    ),
    "visualize toDebugString": case(Satisfies(lambda text: "stage 1" in str(text))),
    "sum": aggregate_case(FRAME.amount.sum()),
    "mean avg": aggregate_case(FRAME.amount.mean()),
    "min": aggregate_case(FRAME.amount.min()),
    "max": aggregate_case(FRAME.amount.max()),
    "median": aggregate_case(FRAME.amount.median()),
    "std": aggregate_case(FRAME.amount.std()),
    "nunique": aggregate_case(FRAME.amount.nunique()),
    "quantile approxQuantile": aggregate_case(FRAME.amount.quantile(0.9)),
}

YEARS = FRAME.groupby("year")


def per_year(values):
    return values.reset_index(name="x")


GROUP_CASES = {
    "agg": YEARS.agg(total=("amount", "sum")),
    "size": YEARS.size().reset_index(name="size"),
    "describe summary": YEARS.amount.describe()[["count", "mean", "min", "max"]],
    "unique": per_year(YEARS.amount.apply(lambda values: [*values.dropna().unique()])),
    "value_counts": YEARS.value_counts().reset_index(),
    "first": YEARS.head(1),
    "last": YEARS.tail(1),
    "head": YEARS.head(2),
    "tail": YEARS.tail(2),
    "nlargest": FRAME.sort_values("amount", ascending=False).groupby("year").head(2),
    "nsmallest": FRAME.sort_values("amount").groupby("year").head(2),
    **{
        name: FRAME.assign(x=getattr(YEARS.amount, name)())
        for name in ("cumsum", "shift", "diff", "rank")
    },
    "apply transform applyInPandas": YEARS.head(3),
    **{
        names: per_year(YEARS.amount.agg(names.split()[0]))
        for names in ("sum", "mean avg", "min", "max", "median", "std", "nunique")
    },
    "quantile approxQuantile": per_year(YEARS.amount.quantile(0.9)),
}

COUNTS = [("c", 1), ("a", 2), ("b", 3)]
COUNT_CASES = {
    "sort_values orderBy sortBy": [COUNTS, COUNTS[::-1]],
    "nlargest topk most_common": [[("b", 3), ("a", 2)]],
    "nsmallest takeOrdered": [COUNTS[:2]],
    "to_dict": [dict(COUNTS)],
}

SERVER_CASES = {
    "starmap": case([False] * 4, items=PAIRS, function=operator.eq),
    "imap": case([*map(str, CITIES)], items=CITIES, function=str),
    "imap_unordered": case(AnyOrder(map(str, CITIES)), items=CITIES, function=str),
    "parallelize from_sequence from_items from_list from_pylist": case(CITIES, items=CITIES),
    "load_dataset read_json read_parquet scan_parquet read_csv scan_csv read_excel": case(FRAME),
    "from_pandas from_arrow from_polars createDataFrame": case(FRAME, frame=FRAME),
    "textFile read_text": case(["a", "", "b"]),
}

SERVER_OBJECTS = {
    "map_async starmap_async apply apply_async join terminate": "pool",
    "submit shutdown": "executor",
}


def find_hints(hints, names):
    """Return the distinct hints of space-separated names."""
    return sorted({hints[name] for name in names.split()})


def follow(hint, pipelines, **variables):
    """Return the result of each alternative of a hint, applied to the corresponding pipeline."""
    tree = ast.parse(hint, mode="eval").body
    forms = tree.values if isinstance(tree, ast.BoolOp) else [tree]
    modules = {"functools": functools, "random": random, "reducers": reducers, "zlib": zlib}
    results = []
    for form, pipeline in zip(forms, pipelines, strict=True):
        code = ast.unparse(form)
        code = code if "pipeline" in code else f"pipeline.{code}"
        results.append(plain(eval(code, {**modules, **variables, "pipeline": pipeline})))
    return results


@pytest.mark.parametrize(
    ("hints", "cases"),
    [
        (METHOD_HINTS, CASES),
        (GROUP_HINTS, GROUP_CASES),
        (COUNT_HINTS, COUNT_CASES),
        (SERVER_METHOD_HINTS, SERVER_CASES | SERVER_OBJECTS),
    ],
)
def test_every_hint_has_a_test_case(hints, cases):
    assert sorted(hints) == sorted(" ".join(cases).split())


@pytest.mark.parametrize("names", CASES, ids=lambda names: names.split()[0])
@pytest.mark.long
def test_code_in_method_hints_gives_expected_results(read, tmp_path, monkeypatch, names):
    monkeypatch.chdir(tmp_path)
    results, items, variables = CASES[names]
    variables = {**variables, "other": read(variables.get("other", OTHER))}
    first = read(items).persist() if variables.get("is_persisted") else read(items)
    pipelines = [first] + [read(variables.get("second_items", items))] * (len(results) - 1)
    for hint in find_hints(METHOD_HINTS, names):
        code = hint.replace('"out"', repr(str(tmp_path / "out")))
        code = code.replace("out.db", (tmp_path / "out.db").as_posix())
        assert [*map(plain, results)] == follow(code, pipelines, **variables), hint


@pytest.mark.parametrize("name", ["dropna", "fillna", "astype"])
def test_missing_value_hints_work_on_untyped_csv(read, tmp_path, name):
    path = tmp_path / "rows.csv"
    path.write_text("id,amount\n1,\n")
    expected = {"dropna": [], "fillna": [0], "astype": [None]}[name]
    [rows] = follow(METHOD_HINTS[name], [read(Csv(path))])
    assert [row["amount"] for row in rows] == expected


@pytest.mark.parametrize("spell", [str, str.upper, "_".join])
def test_hints_ignore_case_and_underscores(server, spell):
    for target, hints in (server.read(PAIRS), METHOD_HINTS), (server, SERVER_METHOD_HINTS):
        for name, hint in hints.items():
            with pytest.raises(AttributeError) as caught:
                getattr(target, spell(name))
            assert str(caught.value).endswith(f"; write {hint}")


def test_join_without_key_suggests_code_that_gives_rdd_pairs(read):
    with pytest.raises(ConfigError) as caught:
        read(PAIRS).join(read(OTHER))
    hint = str(caught.value).partition("as in Spark, write ")[2]
    assert follow(hint, [read(PAIRS)], other=read(OTHER)) == [AnyOrder(MATCHES)]


def test_join_hints_warn_that_none_keys_never_match():
    for name, hint in METHOD_HINTS.items():
        if "on=0" in hint or "merge=True" in hint:
            assert "None matches nothing" in hint, name


@pytest.mark.parametrize("names", GROUP_CASES, ids=lambda names: names.split()[0])
def test_hint_after_group_by_gives_the_result_of_pandas(read, names):
    rows = plain(GROUP_CASES[names])
    # approx does not support the lists that unique gives.
    expected = AnyOrder(rows if names == "unique" else map(pytest.approx, rows))
    for name in names.split():
        with pytest.raises(AttributeError) as caught:
            getattr(read(ROWS).group_by("year"), name)
        hint = str(caught.value).splitlines()[0].partition("instead of group_by('year'), write ")[2]
        assert [expected] == follow(hint, [read(ROWS)], function=lambda frame: frame.head(3))


@pytest.mark.parametrize(("key", "written"), [(["city", "year"], "['city', 'year']"), (len, "key")])
def test_hint_after_group_by_repeats_the_key(read, key, written):
    with pytest.raises(AttributeError) as caught:
        read(ROWS).group_by(key).size()
    assert f"write aggregate({written}, size=" in str(caught.value)


@pytest.mark.parametrize("names", COUNT_CASES, ids=lambda names: names.split()[0])
def test_hint_after_count_by_works_on_the_counts(read, names):
    counts = read([*"abbacb"]).count_by()
    for name in names.split():
        with pytest.raises(AttributeError) as caught:
            getattr(counts, name)
        hint = str(caught.value).partition("; write ")[2]
        assert follow(hint, [counts] * len(COUNT_CASES[names])) == COUNT_CASES[names]


@pytest.mark.filterwarnings("ignore:.*neither Parquet nor Arrow")
@pytest.mark.parametrize("names", SERVER_CASES, ids=lambda names: names.split()[0])
@pytest.mark.long
def test_code_in_server_hints_gives_expected_results(inline_server, tmp_path, names):
    [result], items, variables = SERVER_CASES[names]
    (tmp_path / "data").mkdir()
    FRAME.to_csv(tmp_path / "data.csv", index=False)
    FRAME.to_parquet(tmp_path / "data/a.parquet")
    FRAME.to_excel(tmp_path / "data.xlsx", index=False)
    (tmp_path / "data.txt").write_text("a\n\nb\n")
    scope = {kind.__name__: kind for kind in (Csv, Excel, JsonLines, Parquet)}
    scope |= {"items": items, **variables}
    for hint in find_hints(SERVER_METHOD_HINTS, names):
        # A folder of Parquet files must not contain other tables.
        (tmp_path / "data/a.jsonl.gz").unlink(missing_ok=True)
        if "JsonLines" in hint:
            FRAME.to_json(tmp_path / "data/a.jsonl.gz", orient="records", lines=True)
        code = hint.replace('"data', f'"{tmp_path.as_posix()}/data')
        assert plain(result) == list(eval(code, {**scope, "server": inline_server})), hint


@pytest.mark.parametrize(("names", "method"), SERVER_OBJECTS.items())
def test_server_hint_names_an_object_that_has_the_method(inline_server, names, method):
    with getattr(inline_server, method)() as target:
        for name in names.split():
            assert f"server.{method}()" in SERVER_METHOD_HINTS[name]
            assert hasattr(target, name)
