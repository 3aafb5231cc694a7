"""Builds the ``LoadedFunctions`` that tasks call."""

from typing import Any

from map_reduce.execution.functions import LoadedFunctions, assemble_functions
from map_reduce.pickling.job_functions import JobFunctions


def assemble(*fields: Any, **named: Any) -> LoadedFunctions:
    """Assemble the :class:`JobFunctions` with these fields."""
    return assemble_functions(JobFunctions(*fields, **named))
