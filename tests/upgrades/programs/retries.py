"""A call is tried as often as ``retry`` says, and no more often than it needs."""

from pathlib import Path

from map_reduce import Options, Retry, ServerInterface


def succeed_at(attempt):
    with open("calls.log", "a") as calls:
        calls.write(attempt)
    if Path("calls.log").read_text().count(attempt) < int(attempt):
        raise ValueError("the service is busy")
    return attempt


attempts = ["1", "2", "3", "4"]
retry = Retry(3, backoff_s=0.001)
skip = Options(on_bad_record="skip")
with ServerInterface("embedded", slots=1, quiet=True) as server:
    print("loop", *server.map(succeed_at, attempts, retry=retry, options=skip))
    print("calls", *sorted(Path("calls.log").read_text()))
    Path("calls.log").unlink()
    print("pipeline", *server.read(attempts, options=skip).map(succeed_at, retry=retry))
    print("calls", *sorted(Path("calls.log").read_text()))
