"""Formats the hint that suggests ``MAP_REDUCE_PRELOAD`` if repeated imports slow a script down."""

from __future__ import annotations

import os
import time

from map_reduce.workers.pool.import_costs import COMPARED_JOBS, IMPORT_COSTS
from map_reduce.workers.preload_setting import PRELOAD_VARIABLE


def find_import_hint(job_id: str) -> str:
    """Return the hint for a job of an embedded node, or "" if it needs none."""
    repeated = IMPORT_COSTS.find_repeated(job_id, time.monotonic())
    if repeated is None:
        return ""
    packages = dict.fromkeys(name.partition(".")[0] for name in repeated.modules)
    named = os.environ.get(PRELOAD_VARIABLE, "").replace(",", " ").split()
    # The setting's "pydantic" includes the submodules that a model needs.
    modules = ("pydantic" if name.startswith("pydantic.") else name for name in repeated.modules)
    value = ",".join(dict.fromkeys([*named, *modules]))
    return (
        f"new workers spent {repeated.fraction:.0%} of {COMPARED_JOBS} consecutive runs importing "
        f"{', '.join(packages)}. To import only once, set {PRELOAD_VARIABLE}={value}, unless these "
        "modules connect on import or your code must configure them first"
    )


def take_summary_hint(job_id: str) -> str:
    """Return the line to print below a run's summary, or "". A script gets this line only once."""
    if IMPORT_COSTS.has_reported or not (hint := find_import_hint(job_id)):
        return ""
    IMPORT_COSTS.has_reported = True
    return f"! {hint}"
