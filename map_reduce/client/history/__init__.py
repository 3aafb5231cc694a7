"""Shows what is known about running and past jobs."""

from map_reduce.client.history.logs import LogLine
from map_reduce.client.history.records import JobRecord

__all__ = ["JobRecord", "LogLine"]
