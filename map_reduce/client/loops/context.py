"""Defines what a loop needs from its ``ServerInterface``."""

from __future__ import annotations

import logging
import math
from collections.abc import Callable
from typing import TYPE_CHECKING, NamedTuple

from msgspec.structs import replace

from map_reduce.client.reporting.progress_bar import ProgressBar
from map_reduce.job import Options, check_options
from map_reduce.messages.history import PastJob
from map_reduce.session.cluster import Session
from map_reduce.util.user_warnings import warn

if TYPE_CHECKING:
    from map_reduce.client.pipeline.runner import PipelineRunner

log = logging.getLogger("map_reduce.client.handle")  # the name that users set levels for


class LoopContext(NamedTuple):
    """The surroundings of a loop.

    Attributes:
        pipelines: returns the runner for jobs. It keeps the ``ServerInterface`` alive.
    """

    session: Session
    show_progress: bool | None
    pipelines: Callable[[], PipelineRunner]
    report_level: int = logging.INFO

    def report_end(
        self, state: PastJob, warned: set[str], warn: Callable[..., None] = warn
    ) -> None:
        """Raise the warnings of a loop that is done, except for the subjects in ``warned``. Show
        its summary where the progress bar was, or else log its report."""
        if state.tally.warnings or state.skipped:
            from map_reduce.client.reporting.job_warnings import list_warnings

            for subject, text in list_warnings(state.job_id, state.tally, self.session.flags):
                if subject not in warned:
                    warn(text, subject=subject)
        bar = ProgressBar(state.name, self.show_progress)
        bar.summarize(state, state.progress.elapsed_s, "item")
        if log.isEnabledFor(self.report_level) and not bar.is_due(state.progress.elapsed_s):
            from map_reduce.client.explain import JobReport

            report = JobReport.of(state, replicas=self.session.cluster.replicas)
            log.log(self.report_level, "job %s: %s", state.job_id, report)


def without_time_limit(options: Options | None) -> Options:
    """Return the options with no limit for the time of calls, unless they set one."""
    options = Options() if options is None else check_options(options)
    return replace(options, timeout_s=math.inf) if options.timeout_s is None else options
