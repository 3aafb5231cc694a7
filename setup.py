"""Build the compiled part; all metadata is in pyproject.toml.

The extension is optional. Without a compiler or Python's headers, the package is installed without
it, and does the same work in Python (map_reduce/util/native.py).
"""

from setuptools import Extension, setup

PARTS = (
    *("cells", "column_groups", "scan_arrow", "scan_json", "scan_text"),
    *("allocator", "collect", "dicts", "lines", "lists", "lookup", "maps", "pairs", "pickles"),
    *("csv_parser", "rows", "text_cache"),
    *("support", "table", "table_type"),
    *("dates", "keys", "shared_texts", "values"),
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
