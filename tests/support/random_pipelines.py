"""Generates random pipelines, each with the expected result from running its steps on lists.

Items are (key, number) pairs. Every function counts its calls, so a run's counters show whether it
was called once per item. The expected number of calls is None if it is unknown, which is the case
before a ``limit``, and before a ``persist`` because that runs as a separate job.

Each pipeline also gets random options: a cache, a seed, ``on_bad_record`` with functions that fail
for some items, and call limits for some steps.
"""

from __future__ import annotations

import random
from collections import Counter
from functools import partial
from importlib.util import find_spec
from itertools import takewhile
from statistics import median
from typing import Any, NamedTuple

from map_reduce import Options, Retry, counter, reducers
from map_reduce.counters import counting

STEPS_MAX = 8
ITEMS_MAX = 4000
JOINS = ("inner", "left", "right", "outer", "semi", "anti")
FORMATS = (None, "arrow", None, "arrow", "pandas", "arrow", "polars")
"""Batch formats, selected by seed. pandas and polars are rare because they are slow to import."""

OPTIONS = ("cache", "seed", "on_bad_record", "limits")
LIMITS = ({"concurrency": 3}, {"retry": Retry(2, backoff_s=0)}, {"rate": "100000/s"}, {})
SKIPPED_PREFIX = "left out by "
"""Prefix of the keys in ``Case.calls`` that count a step's bad records."""


class Case(NamedTuple):
    """A pipeline with its expected items, ordering guarantee, call counts and option names."""

    pipeline: Any
    items: list
    is_ordered: bool
    calls: dict
    options: tuple = ()

    def run(self, wait_s):
        """Run the pipeline, twice if it is cached.

        Return (mismatch description or None, handle).
        """
        for _ in range(1 + ("cache" in self.options)):
            handle = self.pipeline.start()
            items = handle.result(wait_s)
            if problem := self.find_mismatch(items, handle.counters, handle.skipped_total):
                return f"with the options {self.options}: {problem}", handle
        return None, handle

    def find_mismatch(self, items, counters, skipped=0):
        """Describe how a run differs from the expected outcome, or return None if it matches."""
        if Counter(items) != Counter(self.items):
            missing = [*Counter(self.items) - Counter(items)]
            extra = [*Counter(items) - Counter(self.items)]
            return f"missing: {missing[:5]}, extra: {extra[:5]}\n{self.pipeline}"
        if self.is_ordered and items != self.items:
            return f"the items are in another order\n{self.pipeline}"
        bad = [count for name, count in self.calls.items() if name.startswith(SKIPPED_PREFIX)]
        if None not in bad and skipped != sum(bad):
            return f"{skipped} records were left out, not {sum(bad)}\n{self.pipeline}"
        calls = {
            name: n for name, n in self.calls.items() if n and not name.startswith(SKIPPED_PREFIX)
        }
        counters = {name: n for name, n in counters.items() if self.calls.get(name, 0) is not None}
        if counters != calls:
            return f"the calls are {counters}, not {calls}\n{self.pipeline}"
        return None


def calls_of_both(first, second):
    """Merge two cases' expected call counts. A count that is unknown in either stays unknown."""
    unknown = [name for name, count in first.calls.items() if count is None]
    return first.calls | second.calls | dict.fromkeys(unknown)


def draw_case(server, seed, sizes=(0, 1, 5, 40, 40, 150, 150, 600), options=OPTIONS):
    """Generate the case for ``seed``, choosing from the given input sizes and options."""
    chosen = draw_options(seed, options)
    return _CaseGenerator(server, seed, sizes, chosen).draw()._replace(options=chosen)


def draw_options(seed, options=OPTIONS):
    """Choose a random subset of the options.

    At least a quarter of the cases get none, because options can disable optimizations.
    """
    draw = random.Random(f"options {seed}")
    share = draw.choice((0, 0.3, 0.5, 0.7))
    return tuple(name for name in options if draw.random() < share)


def counted(name, function):
    def call(*arguments):
        counter(name).add()
        return function(*arguments)

    return call


def flat_map(function, items):
    return [new for item in items for new in function(item)]


def group(items):
    groups = {}
    for key, number in items:
        groups.setdefault(key, []).append(number)
    return groups


def join_lists(left, right, how):
    rights, lefts = group(right), group(left)

    def has(groups, key):
        return key is not None and key in groups

    if how in ("semi", "anti"):
        return [item for item in left if has(rights, item[0]) == (how == "semi")]
    pairs = [(one, (one[0], n)) for one in left if has(rights, one[0]) for n in rights[one[0]]]
    if how in ("left", "outer"):
        pairs += [(item, None) for item in left if not has(rights, item[0])]
    if how in ("right", "outer"):
        pairs += [(None, item) for item in right if not has(lefts, item[0])]
    return pairs


def digest(numbers):
    """Return an order-sensitive hash of the numbers."""
    return hash(tuple(numbers)) % 1_000_003


def unordered_digest(numbers):
    return digest(sorted(numbers))


def key_of(item):
    return item[0]


def none_first(item):
    return (item[0] is not None, item[0] or 0)


def merge_pair(pair):
    left, right = (-1 if side is None else side[1] for side in pair)
    return (pair[0] or pair[1])[0], digest((left, right))


def unmerge(row):
    """Convert a joined row to the value that ``merge_pair`` returns for the equivalent pair."""
    assert [*row] == ["key", "number", "number_right"]
    key, *numbers = row.values()
    return key, digest(-1 if number is None else number for number in numbers)


class _CaseGenerator:
    def __init__(self, server, seed, sizes, options):
        self.server, self.sizes, self.chosen = server, sizes, options
        self.options = Options(
            cache="cache" in options,
            seed=seed if "seed" in options else None,
            on_bad_record="skip" if "on_bad_record" in options else "fail",
        )
        self.random = random.Random(seed)
        format = FORMATS[seed % len(FORMATS)]
        self.format = format if all(map(find_spec, ("pyarrow", "pandas", "polars"))) else None
        self.cases = []
        self.name = ""

    def draw(self):
        kinds = [name for name in dir(self) if name.startswith("step_")]
        kinds += ["step_join"] * 3 + ["step_sort", "step_concat"]
        if not {"on_bad_record", "limits"}.isdisjoint(self.chosen):
            kinds += ["step_map", "step_filter", "step_flat_map"] * 2
        if "on_bad_record" in self.chosen:
            kinds += ["fail_around_batches"] * 8
        case = self.read()
        for number in range(self.random.randint(1, STEPS_MAX)):
            kind = self.random.choice(kinds)
            self.name = f"{number} {kind}"
            case = getattr(self, kind)(case)
            self.cases.append(case)
        return case

    def read(self):
        draw = self.random
        size = draw.choice(self.sizes)
        keys = [*range(draw.choice((3, 30, size + 1)))]
        keys += [None] * draw.choice((0, 1, len(keys))) + [1] * draw.choice((0, len(keys)))
        items = [(draw.choice(keys), draw.randrange(1000)) for _ in range(size)]
        self.cases.append(Case(self.server.read(items, options=self.options), items, True, {}))
        return self.cases[-1]

    def other(self):
        """Return either a new input or an earlier case, which makes the pipeline branch."""
        return self.read() if self.random.random() < 0.5 else self.random.choice(self.cases)

    def then(self, case, pipeline, items, is_ordered=True, calls=None):
        """Extend ``case`` with a step that is called once per item, or ``calls`` times."""
        calls = {**case.calls, self.name: len(case.items) if calls is None else calls}
        return Case(pipeline, list(items), case.is_ordered and is_ordered, calls)

    def counted(self, function):
        return counted(self.name, function)

    def limits(self):
        return self.random.choice(LIMITS) if "limits" in self.chosen else {}

    def on_each_item(self, case, method, function, apply):
        """Extend ``case`` with ``map``, ``filter`` or ``flat_map``.

        ``apply`` is the equivalent operation on a list. A bad record also discards the counts of
        the earlier steps in its stage, so a step that can fail starts a new stage.
        """
        divisor = self.random.choice((0, 3, 11)) if "on_bad_record" in self.chosen else 0
        call = self.counted(function)

        def is_bad(item):
            return divisor and item[1] % divisor == 1

        def checked(item):
            if is_bad(item):
                raise ValueError("a bad record")
            return call(item)

        good = [item for item in case.items if not is_bad(item)]
        source = case.pipeline.rebalance() if divisor and len(self.cases) > 1 else case.pipeline
        pipeline = getattr(source, method)(checked, **self.limits())
        after = self.then(case, pipeline, apply(function, good), calls=len(good))
        left_out = {SKIPPED_PREFIX + self.name: len(case.items) - len(good)}
        return after._replace(calls=after.calls | left_out)

    def step_map(self, case):
        keys = self.random.choice((2, 7, 500))

        def rekey(item):
            return item[1] % keys or None, digest((item[0] or 0, item[1]))

        return self.on_each_item(case, "map", rekey, map)

    def step_filter(self, case):
        divisor = self.random.choice((1, 2, 5, 5, 5))

        def keep(item):
            return item[1] % divisor

        return self.on_each_item(case, "filter", keep, filter)

    def step_flat_map(self, case):
        def spread(item):
            return [(item[0], item[1] + n) for n in range(item[1] % 4)]

        return self.on_each_item(case, "flat_map", spread, flat_map)

    def step_map_batches(self, case):
        name, size = self.name, self.random.choice((1, 7, 1000))

        def shift(batch):
            assert 0 < len(batch) <= size
            counter(name).add(len(batch))
            return [(key, number + 1) for key, number in batch]

        items = [(key, number + 1) for key, number in case.items]
        if self.format is None:
            return self.then(case, case.pipeline.map_batches(shift, size, **self.limits()), items)

        def shift_frame(frame):
            import pyarrow as pa

            pairs = shift([(row["key"], row["value"]) for row in pa.table(frame).to_pylist()])
            return pa.Table.from_pylist([{"key": key, "value": number} for key, number in pairs])

        shifted = case.pipeline.map_batches(shift_frame, size, format=self.format)
        rows = shifted.map_batches(lambda frame: frame, 50, format=self.format)
        return self.then(case, rows.map(lambda row: (row["key"], row["value"])), items)

    def fail_around_batches(self, case):
        """Add a stage that fails before, inside and after ``map_batches`` and ``flat_map``."""
        draw, name, steps = self.random, self.name, []
        pipeline = case.pipeline.rebalance()

        def spread(number, copies, divisor, item):
            counter(f"{name} {number}").add()
            for copy in range(item[1] % copies + 1):
                if divisor and (item[1] + copy) % divisor == 1:
                    raise ValueError("a bad item")
                yield item[0], item[1] + copy + 1

        # With a seed, map_batches runs in separate stages, whose input records are different.
        for number in range(1 if "seed" in self.chosen else draw.randint(2, 4)):
            method = draw.choice(("map", "flat_map", "map_batches"))
            copies = 1 if method == "map" else draw.choice((1, 2))
            step = partial(spread, number, copies, draw.choice((0, 13, 41)))
            steps.append((method, step))
            if method == "map_batches":
                pipeline = pipeline.map_batches(partial(flat_map, step), draw.choice((1, 7, 50)))
            elif method == "map":
                pipeline = pipeline.map(lambda item, step=step: next(step(item)))
            else:
                pipeline = pipeline.flat_map(step)
        items, calls, bad = [], Counter(), Counter()

        def run(number, item):
            """Run the steps from ``number`` on as nested loops, with a ``try`` around each."""
            if number == len(steps):
                items.append(item)
                return
            has_results = False
            try:
                with counting():
                    method, step = steps[number]
                    for result in [*step(item)] if method == "map_batches" else step(item):
                        has_results = True
                        run(number + 1, result)
            except ValueError:
                bad[number] += 1
            calls[number] += has_results

        for record in case.items:
            run(0, record)
        # A record that gives nothing also discards the counts of the map steps that it has passed.
        leading = len([*takewhile(lambda step: step[0] == "map", steps)])
        if leading:
            is_batch = leading < len(steps) and steps[leading][0] == "map_batches"
            last = min(leading - is_batch, len(steps) - 1)
            calls.update({number: calls[last] - calls[number] for number in range(last)})
        after = self.then(case, pipeline, items, calls=0)
        counts = {f"{name} {number}": count for number, count in calls.items()}
        return after._replace(calls=after.calls | counts | {SKIPPED_PREFIX + name: bad.total()})

    def step_sample(self, case):
        fraction = self.random.choice((0, 1, 1, 1))
        return self.then(case, case.pipeline.sample(fraction), case.items * fraction, calls=0)

    def step_rebalance(self, case):
        return self.then(case, case.pipeline.rebalance(), case.items, calls=0)

    def step_limit(self, case):
        case = case if case.is_ordered else self.step_sort(case)
        count = self.random.choice((0, 1, 7, 30, 100, 10**6))
        calls = dict.fromkeys(case.calls)
        return Case(case.pipeline.limit(count), case.items[:count], True, calls)

    def step_persist(self, case):
        return case._replace(pipeline=case.pipeline.persist(), calls=dict.fromkeys(case.calls))

    def step_concat(self, case):
        first, second = self.random.sample((case, self.other()), 2)
        pipeline, calls = first.pipeline.concat(second.pipeline), calls_of_both(first, second)
        is_ordered = first.is_ordered and second.is_ordered
        return Case(pipeline, first.items + second.items, is_ordered, calls)

    def step_group_by(self, case):
        fold = digest if case.is_ordered else unordered_digest
        groups = case.pipeline.group_by(self.counted(key_of))
        pipeline = groups.map(self.counted(lambda pair: (pair[0], fold(n for _, n in pair[1]))))
        items = [(key, fold(numbers)) for key, numbers in group(case.items).items()]
        return self.then(case, pipeline, items, False, len(case.items) + len(items))

    def step_reduce_by_key(self, case):
        fold = digest if case.is_ordered else unordered_digest
        pipeline = case.pipeline.reduce_by_key(self.counted(lambda key, numbers: fold(numbers)))
        items = [(key, fold(numbers)) for key, numbers in group(case.items).items()]
        return self.then(case, pipeline, items, False, len(items))

    def step_sum(self, case):
        items = [(key, sum(numbers)) for key, numbers in group(case.items).items()]
        return self.then(case, case.pipeline.reduce_by_key(reducers.sum), items, False, 0)

    def step_count_by(self, case):
        items = Counter(map(key_of, case.items)).items()
        return self.then(case, case.pipeline.count_by(self.counted(key_of)), items, False)

    def step_distinct(self, case):
        if not case.is_ordered:
            return self.then(case, case.pipeline.distinct(), dict.fromkeys(case.items), False, 0)
        items = [(key, numbers[0]) for key, numbers in group(case.items).items()]
        return self.then(case, case.pipeline.distinct(self.counted(key_of)), items, False)

    def step_sort(self, case):
        """Add a stable sort. If the input order is unspecified, break ties by the item's number."""
        reverse, key, list_key = self.random.random() < 0.5, key_of, none_first
        if not case.is_ordered:
            key = list_key = lambda item: (*none_first(item), item[1])
        pipeline = case.pipeline.sort(self.counted(key), reverse=reverse)
        items = sorted(case.items, key=list_key, reverse=reverse)
        return self.then(case, pipeline, items)._replace(is_ordered=True)

    def step_sort_in_directions(self, case):
        directions = [self.random.random() < 0.5 for _ in range(2)]
        by_function = self.random.random() < 0.5
        pipeline = case.pipeline.sort(self.counted(tuple) if by_function else [0, 1], directions)
        signs = [-1 if reverse else 1 for reverse in directions]

        def signed(item):
            return *(signs[0] * part for part in none_first(item)), signs[1] * item[1]

        items, calls = sorted(case.items, key=signed), len(case.items) * by_function
        return self.then(case, pipeline, items, calls=calls)._replace(is_ordered=True)

    def step_select_and_assign(self, case):
        rows = case.pipeline.select(key=0, number=self.counted(lambda item: item[1] + 1))
        rows = rows.assign(number=self.counted(lambda row: 2 * row["number"]), copy="number")
        pipeline = rows.select("key", "copy").map(lambda row: tuple(row.values()))
        items = [(key, 2 * number + 2) for key, number in case.items]
        return self.then(case, pipeline, items, calls=2 * len(items))

    def step_aggregate(self, case):
        def odd(item):
            return item[1] if item[1] % 2 else None

        fold = digest if case.is_ordered else unordered_digest
        # Each aggregate, with a function that computes its expected result from all of a group's
        # numbers and from its odd numbers.
        choices = {
            "rows": (reducers.count, lambda numbers, odds: len(numbers)),
            "odds": ((odd, reducers.count), lambda numbers, odds: len(odds)),
            "total": ((odd, reducers.sum), lambda numbers, odds: sum(odds) if odds else None),
            "most": ((1, reducers.max), lambda numbers, odds: max(numbers, default=None)),
            "median": ((odd, reducers.median), lambda _, odds: median(odds) if odds else None),
            "own": (
                lambda key, items: fold(number for _, number in items),
                lambda numbers, odds: fold(numbers) if numbers else None,
            ),
        }
        names = self.random.sample(list(choices), self.random.randint(1, 4))
        has_key = self.random.random() < 0.7

        def as_pair(row):
            return row.get("key"), digest(-1 if row[name] is None else row[name] for name in names)

        def as_row(key, numbers):
            odds = [number for number in numbers if number % 2]
            return {"key": key} | {name: choices[name][1](numbers, odds) for name in names}

        figures = {name: choices[name][0] for name in names}
        rows = case.pipeline.aggregate(self.counted(key_of) if has_key else None, **figures)
        groups = group(case.items) if has_key else {None: [number for _, number in case.items]}
        items = [as_pair(as_row(*each)) for each in groups.items()]
        return self.then(case, rows.map(as_pair), items, False, len(case.items) * has_key)

    def step_join(self, case):
        left, right = self.random.sample((case, self.other()), 2)
        rights = Counter(key for key, _ in right.items if key is not None)
        is_large = sum(rights[key] for key, _ in left.items) > ITEMS_MAX
        how = self.random.choice(JOINS[-2:] if is_large else JOINS)
        pipeline = left.pipeline.join(right.pipeline, on=self.counted(key_of), how=how)
        items = join_lists(left.items, right.items, how)
        calls = len(left.items) + len(right.items)
        if how not in ("semi", "anti") and calls % 3 == 1:
            lefts, rights = (side.pipeline.select(key=0, number=1) for side in (left, right))
            pipeline = lefts.join(rights, on="key", how=how, merge=True).map(self.counted(unmerge))
            items = [*map(merge_pair, items)]
            calls = len(items)
        elif how not in ("semi", "anti"):
            pipeline, items = pipeline.map(self.counted(merge_pair)), [*map(merge_pair, items)]
            calls += len(items)
        return Case(pipeline, items, False, calls_of_both(left, right) | {self.name: calls})
