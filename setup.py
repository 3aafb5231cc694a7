"""Build the compiled part; all metadata is in pyproject.toml.

The extension is optional. Without a compiler or Python's headers, the package is installed without
it, and does the same work in Python (map_reduce/util/native.py).
"""

from glob import glob

from setuptools import Extension, setup

setup(
    ext_modules=[
        Extension(
            "map_reduce._kernel",
            sorted(glob("native/*.c")),
            depends=sorted(glob("native/*.h")),
            # Without -O3, counting line ends is not vectorised.
            extra_compile_args=["-O3", "-fvisibility=hidden"],
            optional=True,
        )
    ]
)
