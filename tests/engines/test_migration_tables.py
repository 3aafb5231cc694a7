"""Each row of the tables in "From Dask and PySpark" gives the same result as the real library."""

import contextlib
import io
import re
import runpy
import shutil
import sys
from collections.abc import Iterable
from datetime import date
from operator import add
from pathlib import Path

import pytest
from engines_here import end_java, need

pandas = pytest.importorskip("pandas")

pytestmark = pytest.mark.engines

ROOT = Path(__file__).parents[2]
PAGE = (ROOT / "docs/start/from-dask-and-pyspark.md").read_text(encoding="utf-8")
TABLES = {name: f"examples/sample_{name}.csv" for name in ("orders", "customers")}


def list_rows(library, *, uses_database):
    """Return (their code, our code) for the rows of the tables about a library."""
    tables = re.findall(rf"^\| {library} .*\n\| --- .*\n((?:\|.*\n)+)", PAGE, re.MULTILINE)
    rows = [line.strip("|` ").split("` | `") for line in "".join(tables).splitlines()]
    selected = [(theirs, ours) for theirs, ours in rows if ("sqlite:" in ours) == uses_database]
    assert selected
    return selected


def list_cases(library):
    return [pytest.param(*row, id=row[0]) for row in list_rows(library, uses_database=False)]


@pytest.fixture(scope="module")
def our_names(tmp_path_factory):
    """Run the page's examples in a temporary folder, and provide their variables."""
    folder = tmp_path_factory.mktemp("migration")
    shutil.copytree(ROOT / "examples", folder / "examples")
    with pytest.MonkeyPatch.context() as patch:
        patch.chdir(folder)
        patch.setenv("PYSPARK_PYTHON", sys.executable)
        blocks = re.findall(r"^```python\n(.*?)^```", PAGE, re.MULTILINE | re.DOTALL)
        Path("page.py").write_text("".join(blocks), encoding="utf-8")
        names = runpy.run_path("page.py", run_name="__main__")
        with names["server"]:
            yield names


@pytest.fixture(scope="module")
def dask_names(our_names):
    need("dask")
    import dask.bag
    import dask.dataframe

    lines = dask.bag.read_text("examples/sample.txt").repartition(2)
    words = lines.map(str.split).flatten()
    with dask.config.set(scheduler="synchronous"):
        yield {
            "db": dask.bag,
            "dd": dask.dataframe,
            "url": "sqlite:///out/shop.db",
            "lines": lines,
            "words": words,
            "pairs": words.map(lambda word: (word.lower(), 1)),
            "counts": words.map(str.lower).frequencies(),
            **{name: dask.dataframe.read_csv(path) for name, path in TABLES.items()},
        }


@pytest.fixture(scope="module")
def spark_names(our_names):
    need("pyspark")
    from pyspark.sql import SparkSession, functions

    from map_reduce.engines.on_spark import LOCAL_MODE_SETTINGS

    settings = {**LOCAL_MODE_SETTINGS, "spark.sql.shuffle.partitions": "2"}
    with SparkSession.builder.master("local[1]").config(map=settings).getOrCreate() as spark:
        lines = spark.sparkContext.textFile("examples/sample.txt", 2)
        words = lines.flatMap(str.split)
        pairs = words.map(lambda word: (word.lower(), 1))
        reader = spark.read.options(header=True, inferSchema=True)
        yield {
            "spark": spark,
            "sc": spark.sparkContext,
            # Derby is the only database whose JDBC driver comes with Spark.
            "url": "jdbc:derby:memory:shop;create=true",
            "F": functions,
            "lines": lines,
            "words": words,
            "pairs": pairs,
            "counts": pairs.reduceByKey(add),
            **{name: reader.csv(path) for name, path in TABLES.items()},
        }
    end_java()


def plain(value):
    """Compute a lazy result, and convert it to built-in types."""
    for method in ("compute", "toPandas", "collect"):
        if hasattr(value, method):
            return plain(getattr(value, method)())
    if isinstance(value, pandas.DataFrame):
        frame = value.reset_index() if value.index.name else value
        return plain(frame.astype(object).where(frame.notna(), None).to_dict("records"))
    if isinstance(value, dict):
        return {name: plain(value[name]) for name in sorted(value)}
    if isinstance(value, date):
        return value.strftime("%Y-%m-%d")
    if isinstance(value, str):
        # The page says that Dask keeps the newline of each line.
        return value.removesuffix("\n")
    if isinstance(value, tuple):
        return tuple(map(plain, value))
    return [*map(plain, value)] if isinstance(value, Iterable) else value


def evaluate(code, names):
    """Return the items that a cell's code saves, prints or returns."""

    def insert(batch):
        with open("out/words/inserted", "a", encoding="utf-8") as file:
            file.write("".join(f"{word}\n" for word in batch))

    shutil.rmtree("out", ignore_errors=True)
    if "insert" in code:
        Path("out/words").mkdir(parents=True)
    # Remove some keys, so that inner and outer joins have different results.
    counts = names["counts"].filter(lambda pair: pair[1] > 1)
    with contextlib.redirect_stdout(io.StringIO()) as printed:
        value = eval(code, {**names, "add": add, "insert": insert, "counts": counts})
    if "out/orders" in code:
        return pandas.read_parquet("out/orders")
    if files := [*Path("out/words").glob("[!._]*")]:
        return [line for file in files for line in file.read_text(encoding="utf-8").splitlines()]
    if ".show(" in code:
        lines = printed.getvalue().replace("|", " ").splitlines()
        table = [line for line in lines if re.match(r" *(order_id|\d)", line)]
        return pandas.read_csv(io.StringIO("\n".join(table)), sep=r"\s+")
    return value


def summarize(value, our_code, words):
    """Return the part of a result that all three libraries specify."""
    if ".schema()" in our_code:
        return value.names if hasattr(value, "names") else [*value.keys()]
    items = plain(value)
    if isinstance(items, int) or ".sort(" in our_code:
        return items
    if ".top(" in our_code:
        return [*map(len, items)]
    if ".sample(" in our_code:
        assert {*items} <= {*words}
        return round(len(items) / words.count(), 1)
    if "is_test" in our_code:
        # Our code marks the rows, while the other libraries return two tables.
        if isinstance(items[0], dict):
            marked = [(row.pop("is_test"), row) for row in items]
            items = [[row for mark, row in marked if mark is is_test] for is_test in (False, True)]
        larger, smaller = items
        assert len(larger) > len(smaller)
        items = larger + smaller
    elif "origin()" in our_code:
        items = [{**row, "file": Path(row["file"]).name} for row in items]
    elif ".group_by(" in our_code:
        items = [(key, sorted(group)) for key, group in items]
    elif isinstance(items, dict):
        # The page says that count_by gives pairs instead of a dict.
        items = items.items()
    return sorted(items, key=repr)


def assert_same_result(their_code, their_names, our_code, our_names):
    expected = summarize(evaluate(their_code, their_names), our_code, our_names["words"])
    assert expected
    assert summarize(evaluate(our_code, our_names), our_code, our_names["words"]) == expected


def load_twice_and_read(load, read, names):
    """Run the cells that load a database table and read it, and return the sorted rows."""
    shutil.rmtree("out", ignore_errors=True)
    Path("out").mkdir()
    # The second load must replace the rows of the first.
    eval(load, {**names})
    eval(load, {**names})
    return sorted(plain(eval(read, {**names})), key=repr)


def assert_same_table(library, their_names, our_names):
    their_code, our_code = zip(*list_rows(library, uses_database=True), strict=True)
    expected = load_twice_and_read(*their_code, their_names)
    assert len(expected) == our_names["orders"].count()
    assert load_twice_and_read(*our_code, our_names) == expected


@pytest.mark.parametrize(("their_code", "our_code"), list_cases("Dask"))
def test_row_gives_same_result_as_dask(their_code, our_code, dask_names, our_names):
    assert_same_result(their_code, dask_names, our_code, our_names)


@pytest.mark.parametrize(("their_code", "our_code"), list_cases("PySpark"))
def test_row_gives_same_result_as_spark(their_code, our_code, spark_names, our_names):
    assert_same_result(their_code, spark_names, our_code, our_names)


def test_database_rows_give_same_table_as_dask(dask_names, our_names):
    assert_same_table("Dask", dask_names, our_names)


def test_database_rows_give_same_table_as_spark(spark_names, our_names):
    assert_same_table("PySpark", spark_names, our_names)
