"""Functions of a word that change their variables. Each factory returns one with new variables."""

import collections
import dataclasses
import functools
import heapq
import io
import itertools
import logging
import os
import random
import re
import secrets
import sqlite3
import threading
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from time import perf_counter

import numpy as np

from map_reduce import counter, origin, per_worker

HARMLESS = {}
"""The results equal those of a loop."""

VARYING = {}
"""The results are pairs of the word and a detail that is allowed to vary."""

FAULTY = {}
"""The results depend on earlier items."""


def listed_in(table):
    return lambda factory: table.setdefault(factory.__name__, factory)


harmless, varying, faulty = map(listed_in, (HARMLESS, VARYING, FAULTY))


def seed_once(module, *seed):
    """Return a function that seeds a global generator at its first call, and then draws."""
    is_seeded = False

    def draw(word):
        nonlocal is_seeded
        if not is_seeded:
            module.seed(*seed)
            is_seeded = True
        return word, module.random()

    return draw


def with_progress(function):
    """Return a function that also counts its calls, so that it is tested."""
    calls = 0

    def counted(word):
        nonlocal calls
        calls += 1
        if calls % 50 == 0:
            logging.getLogger("progress").debug("%d done", calls)
        return function(word)

    return counted


@harmless
def progress_counter():
    return with_progress(str.upper)


@harmless
def memo():
    known = {}
    return lambda word: known.setdefault(word, word.upper())


@harmless
def memo_that_is_cleared_when_full():
    known = {}

    def look_up(word):
        if len(known) > 5:
            known.clear()
        return known.setdefault(word, [*word])

    return look_up


@harmless
def own_lru_cache():
    recent = collections.OrderedDict()

    def look_up(word):
        recent[word] = value = recent.pop(word, None) or word.upper()
        if len(recent) > 8:
            recent.popitem(last=False)
        return value

    return look_up


@harmless
def standard_lru_cache():
    return with_progress(functools.lru_cache(4)(lambda word: word * 2))


@harmless
def memo_of_the_last_item():
    last = [None, None]

    def look_up(word):
        if last[0] != word:
            last[:] = word, word.title()
        return last[1]

    return look_up


@harmless
def memo_by_identity():
    known = {}
    return lambda word: known.setdefault(id(word), (word, len(word)))[1]


@harmless
def memo_in_per_worker():
    known = per_worker(lambda: {})  # noqa: PIE807
    return lambda word: known().setdefault(word, len(word))


@harmless
def interned_strings():
    pool = {}
    return lambda word: [pool.setdefault(part, part) for part in (word, word[:1], word[:1])]


@harmless
def interned_ids_that_stay_inside():
    ids, words = {}, []

    def round_trip(word):
        if word not in ids:
            ids[word] = len(words)
            words.append(word)
        return words[ids[word]]

    return round_trip


@harmless
def lookup_in_defaultdict():
    weights = collections.defaultdict(int, w1=5)
    return lambda word: weights[word]


@harmless
def lazy_model():
    model = None

    def predict(word):
        nonlocal model
        if model is None:
            model = np.random.default_rng(0).normal(size=8)
        return float(model[len(word)])

    return predict


@harmless
def parser_object():
    class Parser:
        def parse(self, word):
            self.letters = []
            self.letters += word
            return "-".join(self.letters)

    return Parser().parse


@harmless
def compiled_patterns():
    patterns = {}
    return lambda word: bool(patterns.setdefault(word, re.compile(word)).match("w12"))


@harmless
def warning_once():
    told = set()

    def check(word):
        if word not in told:
            told.add(word)
            logging.getLogger("words").debug("unknown word %s", word)
        return word

    return check


@harmless
def reused_array():
    scratch = np.zeros(4)

    def total(word):
        scratch[:] = int(word[1:])
        return float(scratch.sum())

    return total


@harmless
def reused_text_buffer():
    buffer = io.StringIO()

    def render(word):
        buffer.seek(0)
        buffer.truncate()
        buffer.write(word)
        return buffer.getvalue()

    return with_progress(render)


@harmless
def reused_dict_whose_order_varies():
    counts = {}

    def count(word):
        for letter in [*counts]:
            if letter not in word:
                del counts[letter]
        counts.update(collections.Counter(word))
        return dict(counts)

    return count


@harmless
def global_generators_seeded_for_each_item():
    def draw(word):
        random.seed(word)
        np.random.seed(int(word[1:]))
        return random.random(), np.random.random()

    return with_progress(draw)


@harmless
def fixed_seed_for_a_choice_that_does_not_matter():
    draw = seed_once(random, 0)
    return lambda word: draw(word)[0]


@harmless
def generator_seeded_for_each_item():
    generator = random.Random(0)

    def draw(word):
        generator.seed(word)
        return generator.random()

    return draw


@harmless
def table_that_grows_on_demand():
    squares = [0]

    def square(word):
        while len(squares) <= int(word[1:]):
            squares.append(len(squares) ** 2)
        return squares[int(word[1:])]

    return square


@harmless
def locked_memo():
    known, lock = {}, threading.Lock()

    def look_up(word):
        with lock:
            return known.setdefault(word, word[::-1])

    return look_up


@harmless
def thread_pool():
    pool = functools.cache(lambda: ThreadPoolExecutor(1))
    return with_progress(lambda word: pool().submit(str.upper, word).result())


@harmless
def database_connection():
    connection = per_worker(lambda: sqlite3.connect(":memory:"))
    return with_progress(lambda word: connection().execute("select ?", [word]).fetchone()[0])


@harmless
def library_counter():
    return with_progress(lambda word: counter("words").add(1) or word)


def timed_memo(describe):
    known = {}

    def look_up(word):
        start_s = perf_counter()
        is_hit = word in known
        if not is_hit:
            known[word] = sum(range(20_000))
        return word, describe(is_hit, perf_counter() - start_s)

    return look_up


@varying
def memo_with_latency():
    return timed_memo(lambda is_hit, duration_s: duration_s)


@varying
def memo_with_rounded_latency():
    return timed_memo(lambda is_hit, duration_s: duration_s > 1e-4)


def flagged_memo(describe):
    known = {}

    def look_up(word):
        is_hit = word in known
        return known.setdefault(word, word), describe(is_hit)

    return look_up


@varying
def memo_with_hit_flag():
    return flagged_memo(bool)


@varying
def memo_that_names_its_source():
    return flagged_memo(lambda is_hit: {"from": "memo"} if is_hit else {"from": "model", "cost": 1})


@varying
def ids_with_process_id():
    numbers = itertools.count()
    return lambda word: (word, f"{os.getpid()}-{next(numbers)}")


@varying
def ids_with_random_prefix():
    source = per_worker(lambda: (uuid.uuid4().hex, itertools.count()))
    return lambda word: (word, f"{source()[0]}-{next(source()[1])}")


@varying
def global_random_numbers():
    return with_progress(lambda word: (word, random.random()))


@varying
def global_generator_seeded_once_by_the_system():
    return seed_once(random)


@varying
def numpy_seeded_once_by_the_system():
    return seed_once(np.random)


@varying
def global_generator_seeded_once_by_the_clock():
    start = per_worker(lambda: random.seed(time.time()))
    return lambda word: (word, start() or random.random())


@varying
def global_generator_seeded_once_with_random_bits():
    start = per_worker(lambda: np.random.seed(secrets.randbits(32)))
    return lambda word: (word, start() or np.random.random())


@varying
def global_generators_seeded_once_with_a_drawn_number():
    @per_worker
    def start():
        seed = random.randint(0, 2**32 - 1)
        random.seed(seed)
        np.random.seed(seed)

    return lambda word: (word, start() or random.random() + np.random.random())


@varying
def generator_seeded_with_a_drawn_float():
    generator = per_worker(lambda: random.Random(random.random()))
    return lambda word: (word, generator().random())


@varying
def numpy_generator_seeded_with_a_scaled_float():
    generator = per_worker(lambda: np.random.default_rng(int(random.random() * 1e9)))
    return lambda word: (word, generator().random())


@varying
def drawn_seed_that_is_also_in_a_table():
    ids = [*range(2000, 3000)]
    generator = per_worker(lambda: random.Random(random.choice(ids) + random.randrange(1)))
    return lambda word: (word, generator().random())


@varying
def seed_from_the_clock_beside_a_surrogate():
    generator = per_worker(lambda: random.Random(time.time_ns()))
    return lambda word: (word.strip("\ud800"), generator().random())


@varying
def fixed_entropy_with_a_spawn_key_from_the_clock():
    @per_worker
    def generator():
        return np.random.default_rng(np.random.SeedSequence(42, spawn_key=(time.time_ns(),)))

    return lambda word: (word, generator().random())


@varying
def fixed_seed_with_a_random_offset():
    @per_worker
    def generator():
        return np.random.Generator(np.random.PCG64(42).advance(random.getrandbits(100)))

    return lambda word: (word, generator().random())


@varying
def rare_random_event():
    return with_progress(lambda word: (word, np.random.random() < 0.02))


@varying
def random_device():
    return with_progress(lambda word: (word, secrets.randbelow(2)))


@varying
def unseeded_generator_in_per_worker():
    generator = per_worker(lambda: np.random.default_rng())
    return with_progress(lambda word: (word, generator().random()))


@varying
def generator_seeded_by_the_clock():
    generator = per_worker(lambda: random.Random(int(time.time() * 1e6)))
    return lambda word: (word, generator().random())


@varying
def memo_of_estimates():
    known = {}
    return lambda word: (word, known.setdefault(word, random.gauss(0, 1)))


@varying
def timestamp():
    return with_progress(lambda word: (word, int(time.time())))


@varying
def solver_with_warm_start():
    guess = [1.0]

    def root(word):
        square = int(word[1:]) + 1
        while abs(guess[0] ** 2 - square) > 1e-8:
            guess[0] = (guess[0] + square / guess[0]) / 2
        return word, guess[0]

    return root


@varying
def address_of_an_object():
    kept = []
    return lambda word: kept.append(object()) or (word, repr(kept[-1]))


@varying
def result_that_refers_to_its_vocabulary():
    vocabulary = set()

    class Token:
        def __init__(self):
            self.vocabulary = vocabulary

    return lambda word: vocabulary.add(word) or (word, Token())


@varying
def memo_by_origin():
    known = {}
    return lambda word: (known.setdefault(origin(), word), None)


@faulty
def seen_set():
    seen = set()
    return lambda word: word not in seen and not seen.add(word)


@faulty
def seen_dict():
    seen = {}

    def is_new(word):
        was_seen = word in seen
        seen[word] = True
        return not was_seen

    return is_new


@faulty
def seen_set_in_per_worker():
    seen = per_worker(lambda: set())
    return lambda word: word not in seen() and not seen().add(word)


@faulty
def seen_set_in_cached_function():
    seen = functools.cache(lambda: set())
    return lambda word: word not in seen() and not seen().add(word)


@faulty
def seen_set_with_output():
    seen = set()

    def is_new(word):
        print("checking", word)
        logging.getLogger("words").info("checking %s", word)
        counter("checked").add(1)
        return word not in seen and not seen.add(word)

    return is_new


@faulty
def duplicate_flag_in_a_row():
    seen = set()
    return lambda word: {"word": word, "is_duplicate": word in seen or bool(seen.add(word))}


@faulty
def row_numbers():
    numbers = itertools.count()
    return lambda word: (next(numbers), word)


@faulty
def running_total():
    total = 0

    def add(word):
        nonlocal total
        total += len(word)
        return total

    return add


@faulty
def count_by_word():
    counts = collections.Counter()
    return lambda word: counts.update([word]) or (word, counts[word])


@faulty
def vocabulary_ids():
    ids = {}
    return lambda word: (word, ids.setdefault(word, len(ids)))


@faulty
def previous_item():
    @dataclasses.dataclass
    class Pair:
        previous: str
        word: str

    class Pairing:
        previous = ""

        def __call__(self, word):
            pair, self.previous = Pair(self.previous, word), word
            return pair

    return Pairing()


@faulty
def forward_fill():
    last = None

    def fill(word):
        nonlocal last
        if word.endswith("0"):
            last = word
        return word, last

    return fill


@faulty
def moving_average():
    window = collections.deque(maxlen=3)
    return lambda word: window.append(int(word[1:])) or np.mean(window)


@faulty
def largest_so_far():
    heap = [-1]
    return lambda word: heapq.heappushpop(heap, int(word[1:]))


@faulty
def first_forty():
    kept = []
    return lambda word: len(kept) < 40 and not kept.append(word)


@faulty
def mutable_default():
    def collect(word, found=[]):  # noqa: B006
        found.append(word)
        return found[-3:]

    return collect


@faulty
def global_generator_seeded_once():
    return seed_once(random, 0)


@faulty
def numpy_seeded_once():
    return seed_once(np.random, 0)


@faulty
def global_generator_seeded_in_per_worker():
    start = per_worker(lambda: random.seed(0))
    return lambda word: start() or random.random()


@faulty
def dice_after_a_literal_seed():
    start = per_worker(lambda: random.seed(42))
    return lambda word: start() or random.randint(1, 1000)


@faulty
def numpy_dice_after_a_seed_from_the_settings():
    settings = {"seed": 2027, "sides": 1000}
    start = per_worker(lambda: np.random.seed(settings["seed"]))
    return lambda word: start() or np.random.randint(settings["sides"])


@faulty
def own_dice_with_a_text_as_seed():
    name = "experiment"
    dice = per_worker(lambda: random.Random(name))
    return lambda word: dice().randrange(1000)


@faulty
def own_numpy_dice():
    dice = per_worker(lambda: np.random.RandomState(7))
    return lambda word: dice().randint(1000)


@faulty
def seeded_noise_in_a_function_that_names_the_time_module():
    noise = per_worker(lambda: np.random.default_rng(7))
    return lambda word: (time.gmtime(0).tm_year, noise().normal())


@faulty
def generator_with_a_computed_seed():
    base = 40
    generator = per_worker(lambda: random.Random(base * 3 + 1))
    return lambda word: generator().random()


@faulty
def seeded_generator():
    return functools.partial(lambda word, noise: noise.random(), noise=random.Random(1))


@faulty
def seeded_generator_in_per_worker():
    generator = per_worker(lambda: np.random.default_rng(42))
    return lambda word: generator().normal(size=2)
