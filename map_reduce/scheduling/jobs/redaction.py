"""Removes the values of secret variables from a job's failure and tally before storing them."""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.messages import Failure, Tally
from map_reduce.util.environment import Secrets
from map_reduce.util.secret_values import conceal, hide


def redact_failure(failure: Failure | None, secrets: Secrets) -> Failure | None:
    """Return a copy of a failure in which secrets are hidden.

    Its pickles can only be loaded by a program that has the same secret variables.
    """
    if failure is None:
        return None
    return replace(
        failure,
        message=hide(failure.message, secrets),
        output=hide(failure.output, secrets),
        exception=conceal(failure.exception, secrets),
        call=conceal(failure.call, secrets),
    )


def redact_tally(tally: Tally, secrets: Secrets) -> Tally:
    """Return a copy of a tally with secrets hidden. Workers already redact bad records' strings."""
    return replace(
        tally,
        skipped=tuple(replace(bad, call=conceal(bad.call, secrets)) for bad in tally.skipped),
        warnings=tuple(
            (hide(subject, secrets), hide(text, secrets)) for subject, text in tally.warnings
        ),
    )
