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

log = logging.getLogger(__name__)


class LoopContext(NamedTuple):
    """The session and settings that a loop gets from its ``ServerInterface``.

    Attributes:
        pipelines: a function that returns the pipeline runner. It keeps the ``ServerInterface``
            alive.
    """

    session: Session
    show_progress: bool | None
    pipelines: Callable[[], PipelineRunner]
    report_level: int = logging.INFO

    def report_end(
        self, state: PastJob, warned: set[str], warn: Callable[..., None] = warn
    ) -> None:
        """Issue a finished loop's warnings, and report its summary.

        Warnings whose subjects are in ``warned`` are skipped. The summary replaces the progress
        bar. If no bar was shown, the loop's report is logged instead.
        """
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
    """Return the options with the call timeout disabled, unless they set one explicitly."""
    options = Options() if options is None else check_options(options)
    return replace(options, timeout_s=math.inf) if options.timeout_s is None else options
