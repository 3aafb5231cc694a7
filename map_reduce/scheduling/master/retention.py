"""Decides when a finished job is deleted, if no client releases it first."""

from __future__ import annotations

from typing import NamedTuple

UNFETCHED_TTL_S = 7 * 86400.0
"""Default lifetime of results that no client has fetched or saved."""


class Retention(NamedTuple):
    """A node's retention policy.

    Attributes:
        ttl_s: the node's ``result_ttl_s``.
        is_default: whether the user has left that setting unset.
    """

    ttl_s: float
    is_default: bool

    def expires_s(
        self, job_ttl_s: float, phase: str, ended_s: float, fetched_s: float | None = None
    ) -> float:
        """Return the time after which a finished job is deleted.

        Args:
            job_ttl_s: the job's ``result_ttl_s`` option, or 0 if it has none.
            phase: the job's final phase, or "" if it is unknown.
            fetched_s: when a client first fetched or saved all results, if any has.
        """
        if job_ttl_s or not self.is_default or phase in ("failed", "cancelled"):
            return ended_s + (job_ttl_s or self.ttl_s)
        if fetched_s is None:
            return ended_s + UNFETCHED_TTL_S
        # The two times come from different clocks, so the fetch can appear to precede the end.
        return max(ended_s, fetched_s) + self.ttl_s
