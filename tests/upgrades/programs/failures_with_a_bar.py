"""Skips and retries calls while a progress bar is shown."""

import contextlib
import io

from map_reduce import Options, Retry, ServerInterface


class Unprintable(Exception):
    def __str__(self):
        raise RuntimeError


def ask(number):
    if number == 2:
        raise Unprintable
    return number


limits = {"concurrency": 2, "retry": Retry(2)}
options = Options(on_bad_record="skip")
with contextlib.redirect_stderr(io.StringIO()), ServerInterface(slots=1, progress=True) as server:
    run = server.read(range(4), options=options).map(ask, **limits).start()
    print(run.result(), run.skipped_total, run.report.calls, len(run.progress))
