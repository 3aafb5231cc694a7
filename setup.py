"""All metadata stands in pyproject.toml; this file says how the compiled part is made.

Its extension is optional: where it cannot be compiled, for want of a compiler or of Python's
headers, the package is installed without it, and does the same in Python (map_reduce/util/native.py).
"""

from setuptools import Extension, setup

PARTS = ("dicts", "lines", "lookup", "maps", "pairs", "pickles", "table")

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
