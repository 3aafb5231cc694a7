"""Generates random programs that read a table, transform it, and print the results.

The programs only use the API of 0.4.0, and a seed always produces the same source. The ``step_``
and ``end_`` methods are chosen according to their weights in ``STEPS`` and ``ENDS``. The ``also_``
methods add a second job on the same rows.
"""

from __future__ import annotations

import random
from datetime import date, datetime
from decimal import Decimal
from typing import Any

from random_cells import DRAWS

HEAD = '''\
"""Seed {seed}. Run it with: PYTHONPATH=tests/support .venv/bin/python FILE"""
import datetime, logging, random, re
from decimal import Decimal
import numpy as np, pyarrow as pa, pyarrow.compute as pc
from observations import *
from map_reduce import Csv, JsonLines, Options, Parquet, reducers

server, options = connect(), Options({options})
prepare("out/{seed}")
'''

PAID_FUNCTION = """
def ask(row):
    with open("{folder}/calls.log", "a") as log:
        log.write("x")
    return {answer}
"""

LOGGING_FUNCTION = """
def note(row):
    log = logging.getLogger("rows")
    log.debug("below the level")
    log.info("row %r", row)
    log.warning("the same for each row")
    return row
"""

FAILING_FUNCTION = """
def check(part):
    number, row = part
    if number == {number} and sum(repr(row).encode()) % 3 == 0:
        raise ValueError(number)
    return part
"""

# The possible Parquet types for each Python type, each with a large sample value.
ARROW_TYPES: dict[type, dict[str, Any]] = {
    int: {
        "pa.int8()": 120,
        "pa.int16()": 30_000,
        "pa.int32()": 150_000,
        "pa.int64()": 3_000_000_000,
        "pa.uint8()": 250,
        "pa.uint32()": 4_000_000_000,
        "pa.uint64()": 2**63 + 5,
    },
    Decimal: {"pa.decimal128(7, 2)": Decimal("1500.50"), "pa.decimal128(18, 4)": Decimal("0.00")},
    float: {"pa.float32()": 0.1, "pa.float64()": 1e20},
    str: {"pa.string()": "007", "pa.large_string()": "=1+1"},
    date: {"pa.date32()": date(1969, 7, 20)},
    datetime: {'pa.timestamp("ms")': datetime(2026, 1, 2, 3, 4, 5, 6000)},
    bool: {"pa.bool_()": True},
}
CELLS = DRAWS | {
    datetime: lambda chance: datetime(2026, 3, 1, chance.randrange(24)),
    bool: lambda chance: chance.random() < 0.5,
}
COLUMNS = {
    "id": int,
    "tag": str,
    "pieces": int,
    "cents": int,
    "net": Decimal,
    "tax": Decimal,
    "weight": float,
    "day": date,
}
NUMBERS = (int, float, Decimal)
SOURCE_NAMES = {date: "datetime.date", datetime: "datetime.datetime"}

STEPS = {
    "filter": 2,
    "assign": 3,
    "select": 1,
    "map": 1,
    "sort": 3,
    "limit": 1,
    "distinct": 1,
    "concat": 1,
    "aggregate": 2,
    "join": 2,
    "persist": 3,
    "frames": 3,
    "save_and_read": 4,
    "save_and_calculate": 9,
}
CACHED_STEPS = STEPS | {"frames": 2, "save_and_calculate": 1}
"""Step weights for cached programs.

DataFrame steps are rarer, because they disable optimizations that could affect cache reuse.
"""

ENDS = {"collect": 3, "frame": 3, "save": 5, "loop": 2, "executor": 2}
CACHED_ENDS = {"paid_step": 6, "paid_loop": 3, "edit": 2}

SECOND_JOBS = ("draw", "log", "skip", "startup")
"""Uncached programs cycle through these extra jobs, so that even a short run covers them all."""

LIMITS = ("retry=2", "concurrency=3", "dedupe=True", "retry=2, dedupe=True", "version")


def draw_program(seed: int) -> str:
    return _Program(seed).draw()


def uses_cache(program: str) -> bool:
    return "cache=True" in program


class _Program:
    """Builds a program line by line. The program's variable ``rows`` is a pipeline of dicts.

    Attributes:
        columns: the type of each column of ``rows``, or ``object`` if it is unknown.
        is_ordered: whether the manual guarantees the order of ``rows``.
    """

    def __init__(self, seed: int) -> None:
        self.seed, self.chance = seed, random.Random(seed)
        self.folder = f"out/{seed}"
        self.lines: list[str] = []
        self.columns: dict[str, type] = {}
        self.is_ordered = True
        self.is_cached = self.sometimes(0.4)

    def draw(self) -> str:
        options = ["cache=True"] * self.is_cached
        options += ["seed=1"] * self.sometimes(0.15)
        options += ['on_bad_record="skip"'] * self.sometimes(0.1)
        if self.sometimes(0.06):
            self.use_random_pipeline()
        else:
            self.read()
            for _ in range(self.one_of(1, 1, 2, 2, 3, 4)):
                self.draw_method("step_", CACHED_STEPS if self.is_cached else STEPS)
            if self.is_cached:
                self.draw_method("end_", CACHED_ENDS)
            else:
                self.draw_method("end_", ENDS)
                second_job = SECOND_JOBS[self.seed % len(SECOND_JOBS)]
                getattr(self, f"also_{second_job}")()
        return (
            HEAD.format(seed=self.seed, options=", ".join(options)) + "\n".join(self.lines) + "\n"
        )

    def draw_method(self, prefix: str, weights: dict[str, int]) -> None:
        [name] = self.chance.choices(list(weights), list(weights.values()))
        getattr(self, prefix + name)()

    def sometimes(self, share: float) -> bool:
        return self.chance.random() < share

    def one_of(self, *choices: Any) -> Any:
        return self.chance.choice(choices)

    def any_column(self) -> str:
        return self.one_of(*self.columns)

    def number_classes(self) -> list[type]:
        return [kind for kind in NUMBERS if kind in self.columns.values()]

    def two_columns(self, kind: type) -> list[str]:
        """Choose two columns of type ``kind``, with replacement."""
        names = [name for name in self.columns if self.columns[name] is kind]
        return self.chance.choices(names, [1 if name == "id" else 10 for name in names], k=2)

    def new_name(self, stem: str) -> str:
        return f"{stem}_{len(self.lines)}"

    def add(self, line: str) -> None:
        self.lines.append(line)

    def then(self, call: str) -> None:
        self.add(f"rows = rows.{call}")

    def show(self, what: str, value: str) -> None:
        self.add(f"show_{what}({value}{'' if self.is_ordered else ', ordered=False'})")

    def use_random_pipeline(self) -> None:
        """Use a ``random_pipelines`` case, which covers more kinds of joins, sorts and groups."""
        options = ("cache", "seed", "limits") if self.is_cached else ("on_bad_record", "limits")
        self.add("from random_pipelines import draw_case")
        self.add(f"case = draw_case(server, {self.seed}, sizes=(0, 5, 40), options={options})")
        self.add("show_items(case.pipeline.collect(), case.is_ordered)")

    def read(self) -> None:
        """Add the input table.

        It is wide, because extra columns are cheaper than extra programs.
        """
        self.columns = COLUMNS | {"note": self.one_of(*CELLS)}
        format = self.one_of("list", "list", "csv", "csv", "csv", "jsonl", *["parquet"] * 4)
        arrow_types = self.add_data()
        path = f'"{self.folder}/input.{format}"'
        if format == "list":
            self.add("rows = server.read(to_rows(data), options=options)")
            return
        types = f", [{', '.join(arrow_types)}]" if format == "parquet" else ""
        self.add(f"write_{format}({path}, data{types})")
        self.read_file(path, format)

    def add_data(self) -> list[str]:
        """Add the variable ``data``, and return the types of its columns for Parquet."""
        size, repeats = self.one_of(0, 1, 3, 3, 4, 4, 5, 5, 6, 6), self.one_of(1, 1, 2, 20)
        arrow_types = [self.one_of("pa.int32()", "pa.int64()")]
        has_int32 = self.sometimes(0.35)  # int32 is common in database exports.
        self.add(f'data = {{\n    "id": list(range({size * repeats})),')
        for name, kind in list(self.columns.items())[1:]:
            arrow_type = self.one_of(*ARROW_TYPES[kind])
            if kind is int and has_int32:
                arrow_type = "pa.int32()"
            large = ARROW_TYPES[kind][arrow_type]
            cells = [
                large if self.sometimes(0.5) else CELLS[kind](self.chance) for _ in range(size)
            ]
            if "uint" in arrow_type:
                cells = [abs(cell) for cell in cells]
            missing = self.one_of(0, 1) if name == "note" else self.one_of(*[0] * 7, 0.3, 0.3, 1)
            cells = [None if self.sometimes(missing) else cell for cell in cells]
            self.add(f'    "{name}": {cells}{f" * {repeats}" if repeats > 1 else ""},')
            arrow_types.append(arrow_type)
        self.add("}")
        return arrow_types

    def read_file(self, path: str, format: str) -> None:
        if format == "parquet":
            source = f"Parquet({path})"
        elif format.startswith("jsonl"):
            source = f"JsonLines({path})"
            self.columns = {
                name: kind if kind in (int, float, str) else object
                for name, kind in self.columns.items()
            }
        else:
            source = f"Csv({path}{self.draw_csv_types()})"
        self.add(f"rows = server.read({source}, options=options)")

    def draw_csv_types(self) -> str:
        how = self.one_of("text", "infer", "infer", "named", "named", "named")
        if how == "infer":
            inferred = {int: int, float: float, Decimal: float}
            self.columns = {name: inferred.get(kind, object) for name, kind in self.columns.items()}
            return ', types="infer"'
        named = {
            name: kind
            for name, kind in self.columns.items()
            if how == "named" and kind not in (str, object)
        }
        self.columns = dict.fromkeys(self.columns, str) | named
        types = (
            f'"{name}": {SOURCE_NAMES.get(kind, kind.__name__)}' for name, kind in named.items()
        )
        return f", types={{{', '.join(types)}}}" if named else ""

    def step_filter(self) -> None:
        name = self.any_column()
        test = self.one_of(f'row["{name}"] is not None', f'row["{name}"]')
        self.then(f"filter(lambda row: {test})")

    def step_assign(self) -> None:
        kind, name = self.one_of(str, *self.number_classes()), self.new_name("new")
        if kind is str:
            value = f'str(row["{self.any_column()}"])'
        else:
            first, second = (f'(row["{column}"] or 0)' for column in self.two_columns(kind))
            value = f"{first} {self.one_of('+', '*', '-')} {second}"
        self.then(f"assign({name}=lambda row: {value})")
        self.columns[name] = kind

    def step_select(self) -> None:
        names = self.chance.sample(list(self.columns), max(1, len(self.columns) - 2))
        self.then(f"select({', '.join(map(repr, names))})")
        self.columns = {name: self.columns[name] for name in names}

    def step_map(self) -> None:
        self.then(self.one_of("map(lambda row: {**row})", "flat_map(lambda row: [row, row])"))

    def step_sort(self) -> None:
        """Add a stable sort.

        Unordered rows are sorted by all columns, for a deterministic result.
        """
        key = self.any_column() if self.is_ordered else list(self.columns)
        self.then(f"sort({key!r}{self.one_of('', ', reverse=True')})")
        self.is_ordered = True

    def step_limit(self) -> None:
        if not self.is_ordered:
            self.step_sort()
        self.then(f"limit({self.one_of(2, 5, 1000)})")

    def step_distinct(self) -> None:
        self.then(f"distinct({self.any_column()!r})" if self.is_ordered else "distinct()")
        self.is_ordered = False

    def step_concat(self) -> None:
        self.then(f'concat(rows.filter(lambda row: row["{self.any_column()}"]))')

    def step_aggregate(self) -> None:
        key, name, figure = self.any_column(), self.any_column(), self.new_name("figure")
        reducer = self.one_of("min", "max")
        if kinds := self.number_classes():
            name = self.two_columns(self.one_of(*kinds))[0]
            reducer = self.one_of("sum", "sum", "mean", "max")
        kind, count = self.columns[name], self.new_name("count")
        figures = f'{count}=reducers.count, {figure}=("{name}", reducers.{reducer})'
        self.then(f'aggregate("{key}", {figures})')
        kind = float if reducer == "mean" and kind is int else kind
        self.columns = {key: self.columns[key], count: int, figure: kind}
        self.is_ordered = False

    def step_join(self) -> None:
        key, count = self.any_column(), self.new_name("count")
        how = self.one_of("inner", "left", "outer")
        self.add(f'counts = rows.aggregate("{key}", {count}=reducers.count)')
        self.then(f'join(counts, on="{key}", how="{how}", merge=True)')
        self.columns[count] = int
        self.is_ordered = False

    def step_persist(self) -> None:
        """Add another step and then ``persist``, since users typically persist computed results."""
        self.draw_method("step_", {"sort": 3, "aggregate": 1, "join": 1, "assign": 1})
        self.then("persist()")

    def step_frames(self) -> None:
        format, result = self.one_of(*["arrow"] * 4, *["pandas"] * 3, "polars"), "frame"
        for kind in self.number_classes():
            if self.sometimes(0.15):
                continue
            name = self.new_name(kind.__name__.lower())
            first, second = (f'frame["{column}"]' for column in self.two_columns(kind))
            sign, function = self.one_of(("+", "add"), ("*", "multiply"), ("*", "multiply"))
            result += {
                "arrow": f'.append_column("{name}", pc.{function}({first}, {second}))',
                "pandas": f".assign({name}={first} {sign} {second})",
                "polars": f".with_columns({name}={first} {sign} {second})",
            }[format]
            self.columns[name] = kind
        self.then(f'map_batches(lambda frame: {result}, format="{format}")')

    def step_save_and_read(self) -> None:
        format = self.one_of("parquet", "parquet", "parquet", "csv", "csv", "csv.gz", "jsonl")
        self.read_file(self.save(format), format)

    def step_save_and_calculate(self) -> None:
        """Save the rows as Parquet, read them back, and add a DataFrame calculation."""
        self.read_file(self.save("parquet"), "parquet")
        self.step_frames()

    def save(self, format: str) -> str:
        """Save the rows, show the files, and return their path."""
        path = f'"{self.folder}/{self.new_name("saved")}.{format}"'
        layout = self.one_of("", "", "", "single", "partitions", "append")
        keys = [
            name for name, kind in self.columns.items() if kind in (date, bool) or name == "tag"
        ]
        arguments = ", single_file=True" if layout == "single" else ""
        if layout == "partitions" and keys and len(self.columns) > 1:
            key = self.one_of(*keys)
            arguments, self.is_ordered = f', partition_by="{key}"', False
        self.add(f'paths = rows.save({path}, mode="overwrite"{arguments})')
        if layout == "append":
            self.add(f'paths += rows.save({path}, mode="append")')
        self.show("parquet" if format == "parquet" else "text", "sorted(set(paths))")
        return path

    def end_collect(self) -> None:
        self.show("items", self.one_of("rows.collect()", "rows"))

    def end_frame(self) -> None:
        self.show("frame", self.one_of("rows.to_arrow()", "rows.to_pandas()"))

    def end_save(self) -> None:
        format = self.one_of("parquet", "parquet", "parquet", "csv", "csv-raw", "jsonl", "txt")
        if format == "txt":
            self.then('map(lambda row: " ".join(map(str, row.values())))')
            self.columns = {}
        if format == "csv-raw":
            self.show("text", f'rows.save("{self.folder}/raw", "csv-raw", mode="overwrite")')
        else:
            self.save(format)

    def end_loop(self) -> None:
        limits = self.one_of("", "", ", retry=2", ", concurrency=3")
        if self.sometimes(0.3):
            limits, self.is_ordered = f"{limits}, ordered=False", False
        function = f'lambda row: (row["{self.any_column()}"], row)'
        self.show("items", f"server.map({function}, rows.collect(), options=options{limits})")

    def end_executor(self) -> None:
        self.add("with server.executor() as pool:")
        function = f'lambda row: [row["{self.any_column()}"], row]'
        results = self.one_of(
            f"list(pool.map({function}, rows.collect()))",
            f"list(pool.map({function}, iter(rows.collect()), chunksize=4))",
            f"[pool.submit({function}, row).result() for row in rows.collect()[:3]]"
            if self.is_ordered
            else f"list(pool.map({function}, rows))",
        )
        self.add(f"    results = {results}")
        self.show("items", "results")

    def also_draw(self) -> None:
        # Start a new pipeline, because a seed would change how the earlier steps run.
        self.add(f"options = Options(seed={self.seed + 1})")
        self.add("rows = server.read(sorted(rows, key=repr), options=options)")
        self.add("own = random.Random(), np.random.default_rng()")
        self.add("def draw(row): return row, [one.random() for one in (random, np.random, *own)]")
        before = self.one_of("flat_map(lambda row: [row, row])", "sample(0.7)", "map(draw)")
        self.show("items", f"rows.{before}.map(draw)")
        self.add("show_items(server.map(draw, range(3), options=options))")
        self.add("job = server.startup(range(3), lambda _, n: [draw(n)],")
        self.add("                     lambda *group: draw(group), options=options)")
        self.add("show_items(job.result().items(), ordered=False)")

    def also_log(self) -> None:
        self.add(LOGGING_FUNCTION)
        self.add('with logging_to_stderr("rows"):')
        before = self.one_of("", ".flat_map(lambda row: [row, row])")
        # Use few rows, because a job handle only keeps the most recent log lines.
        self.add(f"    run = server.read(sorted(rows, key=repr)[:5]){before}.map(note).start()")
        self.add("    show_log(run)")

    def also_skip(self) -> None:
        """Add a job that fails for some items of a record, and must skip only those."""
        self.add(FAILING_FUNCTION.format(number=self.one_of(1, 2)))
        step = self.one_of("map(check)", "filter(check)", "flat_map(lambda part: [check(part)])")
        # Start a new pipeline, because skipping in the earlier steps would hide their errors.
        self.add('rows = server.read(rows.collect(), options=Options(on_bad_record="skip"))')
        self.add(
            f"run = rows.flat_map(lambda row: enumerate([row] * 3)).rebalance().{step}.start()"
        )
        self.show("items", "run.result()")
        self.add('show("skipped records", run.skipped_total)')

    def also_startup(self) -> None:
        self.add("def split(at, row): return [(word, at) for word in repr(row).split()[:8]]")
        self.add("def add(word, places): return sum(places)")
        reducer = self.one_of(
            "add", "add, combine=add", "reducers.mean", "lambda word, places: sorted(places)"
        )
        is_sorted = self.sometimes(0.5)
        self.add(f"job = server.startup(sorted(rows, key=repr), split, {reducer},")
        self.add(f"                     sort={is_sorted}, options=options)")
        self.add(f"show_items(job.result().items(), ordered={is_sorted})")

    def define_paid_function(self, answer: str) -> str:
        """Define the paid function ``ask``, and return the source of its call-limit arguments."""
        self.add(PAID_FUNCTION.format(folder=self.folder, answer=answer))
        limits = self.one_of(*LIMITS).replace("version", f'version="{self.seed}"')
        return f", {limits}" if self.sometimes(0.5) else ""

    def end_paid_step(self) -> None:
        if self.sometimes(0.5):
            self.step_persist()
        limits = self.define_paid_function('{**row, "answer": len(row)}')
        self.then(f"map(ask{limits})")
        self.columns["answer"] = int
        self.draw_method("", {"step_sort": 1, "step_aggregate": 1, "step_select": 1, "step_map": 3})
        self.draw_method("end_", {"collect": 3, "frame": 1, "save": 2})
        self.add(f'show_calls("{self.folder}")')

    def end_paid_loop(self) -> None:
        limits = self.define_paid_function(f'row["{self.any_column()}"], len(row)')
        if not self.is_ordered:  # Without call limits, the cache identifies items by position.
            self.step_sort()
        self.show("items", f"server.map(ask, rows.collect(), options=options{limits})")
        self.add(f'show_calls("{self.folder}")')

    def end_edit(self) -> None:
        """Add a slow, pure step, followed by a final step that the user edits between runs."""
        text = f'str(row["{self.any_column()}"])'
        search = self.one_of(
            f"sum(1 for pattern in PATTERNS if pattern.search({text}))",
            f"any(pattern.search({text}) for pattern in PATTERNS)",
            f"len([word for word in WORDS if word in {text}])",
            f"min(WORDS, key=lambda word: abs(len(word) - len({text})))",
        )
        self.add("WORDS = [str(number) for number in range(200)]")
        self.add("PATTERNS = [re.compile(word) for word in WORDS]")
        self.then(f"assign(found=lambda row: {search})")
        self.then('sort("found")')
        for names in (["found"], ["found", self.any_column()]):
            self.add(f"run = rows.select({', '.join(map(repr, names))}).start()")
            self.show("items", "run.result()")
        self.add("show_reuse(run)")
