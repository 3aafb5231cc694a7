"""Looks up running and past jobs, with their logs.

This package runs in the script and in commands. Start with ``records.py`` for one job, or with
``listing.py`` for all jobs. The nodes' side is ``scheduling/history/``.
"""

from map_reduce.client.history.logs import LogLine
from map_reduce.client.history.records import JobRecord

__all__ = ["JobRecord", "LogLine"]
