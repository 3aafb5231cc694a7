"""Takes the values of secret variables out of a job's failure and tally, before they are stored."""

from __future__ import annotations

from msgspec.structs import replace

from map_reduce.messages import Failure, Tally
from map_reduce.util.environment import Secrets
from map_reduce.util.secret_values import conceal, hide


def conceal_failure(failure: Failure | None, secrets: Secrets) -> Failure | None:
    """Return a failure whose pickles only a program with these variables can open."""
    if failure is None:
        return None
    return replace(
        failure,
        message=hide(failure.message, secrets),
        output=hide(failure.output, secrets),
        exception=conceal(failure.exception, secrets),
        call=conceal(failure.call, secrets),
    )


def conceal_tally(tally: Tally, secrets: Secrets) -> Tally:
    """Do the same for a tally. Workers have cleaned the texts of its bad records already."""
    return replace(
        tally,
        skipped=tuple(replace(bad, call=conceal(bad.call, secrets)) for bad in tally.skipped),
        warnings=tuple(
            (hide(subject, secrets), hide(text, secrets)) for subject, text in tally.warnings
        ),
    )
