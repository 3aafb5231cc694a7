"""Build the compiled part; all metadata is in pyproject.toml.

The extension is optional. Without a compiler or Python's headers, the package is installed without
it, and does the same work in Python (map_reduce/util/native.py).
"""

from setuptools import Extension, setup

PARTS = (
    *("allocator", "collect", "dicts", "lines", "lists", "lookup", "maps", "pairs", "pickles"),
    "sampler",
    *("support", "table", "table_type"),
)

setup(
    ext_modules=[
        Extension(
            "map_reduce._kernel",
            [f"native/{name}.c" for name in ("kernel", *PARTS)],
            depends=[f"native/{name}.h" for name in PARTS],
            # Without -O3, counting line ends is not vectorised.
            extra_compile_args=["-O3", "-fvisibility=hidden"],
            optional=True,
        )
    ]
)
