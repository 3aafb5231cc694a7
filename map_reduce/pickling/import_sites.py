"""Stops a job that a module starts on import, and that its own workers would start again.

Workers import the modules that a job's functions need. If such a module starts the job at its top
level, each worker starts it again, and so do the workers of those jobs, without end. So a job's
code bundle lists the *import sites* that have led to it, and a site may occur only once.

Other jobs on import are allowed, such as one that builds a table with another module's functions.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from types import FrameType

from map_reduce.errors import FunctionError
from map_reduce.pickling.ownership import MAIN_NAMES
from map_reduce.pickling.process_state import PROCESS

ImportSite = tuple[str, int]
"""The name of a module that is being imported, and the line that it has reached."""


def find_import_site() -> ImportSite | None:
    """Return the place of the innermost import that this thread is running, if there is one."""
    frame: FrameType | None = sys._getframe()
    while frame is not None:
        if frame.f_code.co_name == "<module>":
            name = frame.f_globals.get("__name__", "")
            is_module = getattr(sys.modules.get(name), "__dict__", None) is frame.f_globals
            if is_module and name not in MAIN_NAMES:
                return name, frame.f_lineno
        frame = frame.f_back
    return None


def trace_import_sites(needs: Callable[[str], bool]) -> tuple[ImportSite, ...]:
    """Return the sites that lead to a job that this thread starts now.

    Args:
        needs: tells whether the job's workers import a module.

    Raises:
        FunctionError: this process works for a job that was started at the same site.
    """
    site = find_import_site()
    if site is None or not needs(site[0]):
        return PROCESS.import_sites
    if site in PROCESS.import_sites:
        name, line = site
        PROCESS.endless_import = (
            f"the module {name} starts a job when it is imported (line {line}). The workers of "
            "that job import the module too, so each would start the job again, without end. Put "
            'that code under `if __name__ == "__main__":`, or move the functions of the job to '
            "another module"
        )
        raise FunctionError(PROCESS.endless_import)
    return (*PROCESS.import_sites, site)
