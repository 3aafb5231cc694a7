"""Build the C extension. All package metadata is in pyproject.toml.

The extension is optional. Without a compiler or Python's headers, the package is installed without
it, and does the same work in Python (map_reduce/util/native.py). The extension is also omitted on
free-threaded Python, because it relies on the GIL.
"""

import shutil
import sysconfig
from glob import glob

from setuptools import Extension, setup
from setuptools.command.build_ext import build_ext
from setuptools.command.build_py import build_py

MSVC_FLAGS = ["/std:c11", "/utf-8"]
# Without -O3, the loop that counts line feeds is not vectorised.
OTHER_FLAGS = ["-O3", "-fvisibility=hidden"]


class BuildWithFlags(build_ext):
    def build_extension(self, extension: Extension) -> None:
        is_msvc = self.compiler.compiler_type == "msvc"
        extension.extra_compile_args = MSVC_FLAGS if is_msvc else OTHER_FLAGS
        super().build_extension(extension)


class BuildWithSources(build_py):
    """Copy the C sources into the package, so that ``map-reduce up`` can send them to hosts."""

    def run(self) -> None:
        super().run()
        target = f"{self.build_lib}/map_reduce/_kernel_sources"
        # Remove any stale files from an earlier build.
        shutil.rmtree(target, ignore_errors=True)
        shutil.copytree("native", target, ignore=shutil.ignore_patterns("*[!ch]"))


KERNEL = Extension(
    "map_reduce._kernel",
    sorted(glob("native/*.c")),
    depends=sorted(glob("native/*.h")),
    optional=True,
)

setup(
    cmdclass={"build_ext": BuildWithFlags, "build_py": BuildWithSources},
    ext_modules=[] if sysconfig.get_config_var("Py_GIL_DISABLED") else [KERNEL],
)
