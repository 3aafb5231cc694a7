"""The jobs of the suite in DuckDB's SQL, which calls no Python function."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import duckdb

from lib import measure
from suite.functions import FIRST_RANK, KEY_LENGTH, RANK_STEPS, SERVER_ERROR, SESSION_GAP_S, TOP

WORDS = "select word, count(*) from (select unnest(split(line, ' ')) word from input) group by 1"
SEARCH = (
    f"select line, count(*) from input where regexp_matches(line, '{SERVER_ERROR.pattern}') "
    "group by 1"
)
PRICES = "select city, sum(price) from input group by 1"
FIGURES = """select city, {'count': count(*), 'items': sum(quantity)::bigint, 'mean': avg(price)}
    from input group by 1"""

QUERIES = {
    "words": WORDS,
    "pairs": """select a, b, count(*) from (select unnest(w[:-2]) a, unnest(w[2:]) b
        from (select split(line, ' ') w from input)) group by 1, 2""",
    "index": """select word, list_sort(list(document)) from (select key::int as document,
        unnest(list_distinct(split(value, ' '))) word from input) group by 1""",
    "values": "select key, list_sort(list(value))[count(*) // 2 + 1] from input group by 1",
    "search": SEARCH,
    "revenue": "select city, product, sum(quantity * price) from input group by 1, 2",
    "customers": "select day::text, count(distinct customer) from input group by day",
    "int-keys": "select customer, sum(quantity)::bigint from input group by 1",
    "date-keys": "select day, sum(quantity) from input group by 1",
    "combiner": "select product, avg(price) from input group by 1",
    "top": f"select city, max((price, id), {TOP}) from input group by 1",
    "sessions": f"""select "user", 1 + count(*) filter (gap > {SESSION_GAP_S}) from (select "user",
        time - lag(time) over (partition by "user" order by time) gap from input) group by 1""",
    "latest": 'select "user", arg_max(input, time) from input group by 1',
    "parquet": "select city, sum(quantity) from input where price > 20 group by 1",
    "ready-words": WORDS,
    "ready-search": SEARCH,
    "ready-log": "select split_part(request, ' ', 2), sum(size) from input group by 1",
    "ready-sum": PRICES,
    "ready-two-keys": "select city, product, sum(quantity) from input group by 1, 2",
    "ready-summary": """select city, {'count': count(*), 'mean': avg(price), 'max': max(price)}
        from input group by 1""",
    "ready-distinct": "select day::text, count(distinct customer) from input group by day",
    "ready-json": "select page, avg(duration) from input group by 1",
    "ready-parquet": PRICES,
    "aggregate-csv": FIGURES,
    "aggregate-parquet": FIGURES,
}
"""The last column is the result, and the others are the key."""

LOG_COLUMNS = ("host", "ident", "user", "time", "zone", "request", "status", "size", "from", "by")


def quoted(path: Path) -> str:
    return "'" + str(path).replace("'", "''") + "'"


def source(name: str, path: Path) -> str:
    """Return the SQL that reads the input."""
    if path.suffix in (".csv", ".jsonl", ".parquet"):
        return quoted(path)
    if name == "ready-log":
        columns = {**dict.fromkeys(LOG_COLUMNS, "text"), "size": "bigint"}
        dialect = "delim=' ', quote='\"'"
    else:
        names = ("key", "value") if name in ("index", "values") else ("line",)
        columns, dialect = dict.fromkeys(names, "text"), "delim='\t', quote=''"
    files = quoted(path / "*" if path.is_dir() else path)
    return f"read_csv({files}, columns={columns}, {dialect}, header=false, auto_detect=false)"


def page_rank(database: Any) -> dict[str, int]:
    database.execute(f"""
        create table links as select w[1] as page, len(w) - 1 degree, unnest(w[2:]) as target
            from (select split(line, ' ') w from input);
        create table ranks as select distinct page, {FIRST_RANK}::bigint rank from links""")
    for _ in range(RANK_STEPS):
        database.execute(f"""
            create or replace table ranks as
            select page, ((15 * {FIRST_RANK} + 85 * coalesce(total, 0)) // 100)::bigint rank
            from ranks left join (select target, sum(rank // degree) total
                from links join ranks using (page) group by 1) on page = target""")
    return dict(database.execute("from ranks").fetchall())


def run(name: str, path: Path, output: Path) -> dict[Any, Any] | None:
    database = duckdb.connect(config={"threads": measure.processors()})
    database.execute("set enable_progress_bar = false")
    reading = f"from {source(name, path)}"
    if name == "sort":
        output.mkdir()
        database.execute(f"""copy ({reading} order by line[:{KEY_LENGTH}])
            to {quoted(output / "part-0.txt")} (format csv, header false, quote '')""")
        return None
    if name == "pagerank":
        database.execute(f"create view input as {reading}")
        return page_rank(database)
    rows = database.execute(f"with input as ({reading}) {QUERIES[name]}").fetchall()
    return {row[:2]: row[2] for row in rows} if rows and len(rows[0]) == 3 else dict(rows)
