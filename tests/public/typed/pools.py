"""The types that checkers infer for a ``Pool``."""

import multiprocessing.pool

from typing_extensions import assert_type

from map_reduce import Pool, ServerInterface

with Pool(2) as pool:
    assert_type(pool, Pool)
    assert_type(pool.map(len, ["a"]), list[int])
    assert_type(next(pool.imap(len, ["a"])), int)
    assert_type(pool.apply_async(len, ["a"]).get(), int)
    pool.map(len, [1])  # wrong

standard: multiprocessing.pool.Pool = ServerInterface().pool(2)
