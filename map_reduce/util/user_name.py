"""Tells people which user a process belongs to."""

from map_reduce.system.names import user_name

__all__ = ["user_name"]
