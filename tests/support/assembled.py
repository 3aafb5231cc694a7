"""Builds the ``LoadedFunctions`` that tasks call."""

from typing import Any

from map_reduce.execution.user_code.functions import LoadedFunctions, assemble_functions
from map_reduce.pickling.job_functions import JobFunctions


def assemble(*fields: Any, **named: Any) -> LoadedFunctions:
    """Build ``LoadedFunctions`` from the arguments of :class:`JobFunctions`."""
    return assemble_functions(JobFunctions(*fields, **named))
