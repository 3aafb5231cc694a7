"""Answer one question with one implementation. This is the process that is timed.

python benchmarks/run.py table_jobs/contender IMPLEMENTATION QUESTION DATA_FOLDER OUTPUT_FOLDER
"""

from __future__ import annotations

import sys
from importlib import import_module
from pathlib import Path

from lib import measure


class PandasBlocker:
    """An import hook that hides pandas, which pyarrow would import just to convert a list."""

    def find_spec(self, name: str, *_: object) -> None:
        if name == "pandas":
            raise ModuleNotFoundError("this contender runs without pandas", name=name)


def main(implementation: str, name: str, data: str, output: str) -> None:
    if implementation in ("loops", "dask"):
        sys.meta_path.insert(0, PandasBlocker())
    import_module(f"table_jobs.with_{implementation}").run(name, Path(data), Path(output))
    # No digest is needed, because the runner compares the saved answer of every run.
    measure.report_digest(lambda: "")


if __name__ == "__main__":
    main(*sys.argv[1:])
