"""Build the compiled part; all metadata is in pyproject.toml.

The extension is optional. Without a compiler or Python's headers, the package is installed without
it, and does the same work in Python (map_reduce/util/native.py).
"""

from setuptools import Extension, setup

PARTS = (
    *("allocator", "cells", "collect", "column_groups", "csv_parser", "dates"),
    *("dicts", "hashing", "keys", "lines", "lists", "lookup", "maps"),
    *("pairs", "pickles", "rows", "sampler", "scan_arrow", "scan_json"),
    *("scan_text", "shared_texts", "support", "table", "table_type", "text_cache"),
    "values",
)

HEADERS = ("csv_cells", "numbering", "opcodes", "words")

setup(
    ext_modules=[
        Extension(
            "map_reduce._kernel",
            [f"native/{name}.c" for name in ("kernel", *PARTS)],
            depends=[f"native/{name}.h" for name in (*PARTS, *HEADERS)],
            # Without -O3, counting line ends is not vectorised.
            extra_compile_args=["-O3", "-fvisibility=hidden"],
            optional=True,
        )
    ]
)
