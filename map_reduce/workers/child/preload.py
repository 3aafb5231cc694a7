"""Imports the packages of jobs in a fork server, so that its workers start with them.

Each job has its own processes, and importing pandas or torch takes seconds of processor time in
each of them. So another fork server imports them, and the processes of such jobs are its forks
(``pool/spawner.py``). Forks share whatever an import has opened, so only the
``PRELOADABLE_MODULES`` of ``shipping/installed_imports.py`` are imported here. On a cluster, the
scripts of these jobs must have imported the same packages, and set the same environment variables,
which packages can read on import.

A fork copies one thread only, and others could hold a lock that is then never released. Numeric
libraries start threads when they are imported, but stop them before each fork. If other threads
remain, or if an import fails, the fork server exits and workers import the packages themselves.
"""

from __future__ import annotations

import importlib.util
import os
import sys
from collections.abc import Sequence

from map_reduce.execution.shuffle.memory import choose_memory_probe
from map_reduce.util.environment import known_secrets

FORK_SAFE_THREADS = frozenset({"jemalloc_bg_thd"})
"""Names of threads whose library prepares for forks, and starts them again if needed."""


def preload_modules(names: Sequence[str]) -> int:
    """Import these modules, if they are installed. Returns how many bytes of memory they take.

    A failed import must terminate the process: it leaves submodules behind, which would break the
    job's own import even if the user's code first patches the cause.
    """
    measure = choose_memory_probe()
    before_bytes = measure()
    for name in names:
        if importlib.util.find_spec(name.partition(".")[0]) is not None:
            importlib.import_module(name)
    return max(0, measure() - before_bytes)


def end_threads() -> None:
    """Fork once, so that numeric libraries end their threads."""
    if not (pid := os.fork()):
        os._exit(0)
    os.waitpid(pid, 0)


def import_optional_parts() -> None:
    """Import the parts of this library that only some jobs use. Workers that were forked earlier
    import the parts that they need by themselves; all later workers share them."""
    import map_reduce.execution.loops.batch
    import map_reduce.execution.map.collectors.part
    import map_reduce.execution.map.column_groups
    import map_reduce.execution.map.sort_sample
    import map_reduce.execution.skipping.good_records
    import map_reduce.execution.skipping.map_wrappers
    import map_reduce.execution.skipping.rereading
    import map_reduce.execution.skipping.single_pass
    import map_reduce.execution.text_batches
    import map_reduce.pickling.log_settings
    import map_reduce.pickling.option_values
    import map_reduce.pickling.pickler
    import map_reduce.pickling.restoring
    import map_reduce.pickling.results
    import map_reduce.pickling.script_files
    import map_reduce.readers.columns.text
    import map_reduce.readers.frames
    import map_reduce.workers.pool_calls  # noqa: F401
    from map_reduce.pickling.cloudpickle_internals import load_cloudpickle

    load_cloudpickle()
    known_secrets()  # it keeps its answer, and the pattern that it has compiled


def import_pipeline_parts() -> None:
    """Do the same for the parts that run pipelines, and that write their tables."""
    import map_reduce.execution.pipeline.program
    import map_reduce.writers.item_columns

    if "pyarrow.parquet" in sys.modules:
        import map_reduce.execution.pipeline.frames
        import map_reduce.execution.pipeline.staging
        import map_reduce.readers.tables.arrow_values
        import map_reduce.readers.tables.rows
        import map_reduce.writers.items
        import map_reduce.writers.parquet  # noqa: F401


def is_fork_safe() -> bool:
    """Whether this process can fork safely: no thread is left that a fork would miss."""
    others = {*os.listdir("/proc/self/task")} - {str(os.getpid())}
    return all(_thread_name(thread) in FORK_SAFE_THREADS for thread in others)


def _thread_name(thread: str) -> str:
    try:
        with open(f"/proc/self/task/{thread}/comm") as file:
            return file.read().strip()
    except FileNotFoundError:  # it has just ended
        return ""


def reseed_generators() -> None:
    """In a fork: reseed the global generators of NumPy and torch, as a new import would. Python
    does the same for ``random``, and the preloadable modules use no other shared generator."""
    if (numpy_random := sys.modules.get("numpy.random")) is not None:
        numpy_random.seed()
    if (torch := sys.modules.get("torch")) is not None:
        torch.default_generator.seed()
