"""Calls a job's function again with the record at which it failed.

The call is repeated in this process, where a debugger can stop at the error. The worker process
sends the arguments of the call, if they are short, with the failure or the skipped record. So
they are kept as long as the job is remembered, even if its data is gone. The program has the
functions itself; for ``map-reduce replay`` it leaves a copy in the user's state folder. That
copy and the calls lack the values of secret variables, which are taken from the environment again.
"""

from __future__ import annotations

import pickle
import sys
import tempfile
import traceback
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any, NamedTuple

from map_reduce.errors import (
    ConfigError,
    FunctionError,
    JobError,
)
from map_reduce.job import Job
from map_reduce.messages import Failure, Tally
from map_reduce.pickling import PROCESS
from map_reduce.shipping.functions import pickle_functions
from map_reduce.shipping.items import unpickle
from map_reduce.system.files import delete_file, replace_file
from map_reduce.util.blocking import call_and_wait
from map_reduce.util.data_folder import make_private
from map_reduce.util.environment import known_secrets
from map_reduce.util.redaction import mask_arguments
from map_reduce.util.secret_values import BLANK, conceal, mask, reveal
from map_reduce.util.user_folders import state_folder
from map_reduce.util.user_warnings import no_warnings

JOBS_MAX = 50
"""Jobs whose functions are kept."""

_CALLERS = (
    "map_reduce.cli",
    "map_reduce.client.history",
    "map_reduce.execution.loops",
    "map_reduce.execution.pipeline",
    "map_reduce.util",
    "asyncio",
    "concurrent.futures",
)
"""The packages whose frames come before the user's function in a traceback."""

BYTES_MAX = 16 << 20
"""Largest size of one job's functions."""


class FailedCall(NamedTuple):
    """The arguments with which a user's function has failed."""

    where: str
    pickled: bytes


def list_failed_calls(failure: Failure | None, tally: Tally) -> list[FailedCall]:
    """Return the call that ended the job, then those of skipped records and keys."""
    ended = [] if failure is None else [FailedCall("the failure", failure.call)]
    skipped = [FailedCall(f"{bad.where}: {bad.record}", bad.call) for bad in tally.skipped]
    return [call for call in ended + skipped if call.pickled]


def select_call(calls: list[FailedCall], number: int) -> FailedCall:
    """Return the call with this number, from 1. Raises JobError if there is none at all, and
    ConfigError if there are fewer."""
    if not calls:
        raise JobError(
            "there is nothing to replay: no record of this job failed in map or reduce, or the "
            "record was longer than 16 KiB (1 KiB if it was skipped), or contained a secret"
        )
    if not 1 <= number <= len(calls):
        raise ConfigError(f"there is no failed record {number}; choose one from 1 to {len(calls)}")
    return calls[number - 1]


def replay_call(call: FailedCall, map: Any, reduce: Any, *, pdb: bool) -> Any:
    """Call the function again with the same arguments, and return its result.

    Args:
        pdb: if the function raises, open the debugger at that line, and then return None.

    Raises:
        JobError: the arguments hold a secret that this process lacks.
        Exception: what the function raises.
    """
    phase, arguments = unpickle(_reveal(call.pickled, "the record"))
    function = map if phase == "map" else reduce
    try:
        result = call_and_wait(function, *arguments)
        return list(result) if isinstance(result, Iterator) else result
    except Exception as error:
        if not pdb:
            raise
        import pdb as debugger  # noqa: T100  the user asks for it

        print_user_traceback(error)
        debugger.post_mortem(error.__traceback__)
        return None


def _reveal(data: bytes, what: str) -> bytes:
    try:
        return reveal(data, accepts_others=True)
    except ConfigError as error:
        raise JobError(f"{what} cannot be loaded: {error}") from None


def print_user_traceback(error: Exception) -> None:
    """Print an exception of the user's function, with the calls inside that function only."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__package__") in _CALLERS:
        frames = frames.tb_next
    traceback.print_exception(error.with_traceback(frames or error.__traceback__))


def _replay_folder() -> Path:
    return state_folder() / "replay"


def store_functions(job_id: str, job: Job) -> None:
    """Store the functions for another program of this user, without the secrets of the environment
    and of ``sys.argv``.

    Raises:
        OSError: the state folder cannot be written to.
        FunctionError: the functions do not pickle any more.
    """
    data = pickle_functions(job)
    if len(data) > BYTES_MAX:
        return
    words = (mask(str(word).encode("utf-8", "surrogatepass"), BLANK) for word in sys.argv)
    concealed_words = [word.decode("utf-8", "surrogatepass") for word in words]
    data = mask_arguments(conceal(data, known_secrets()), concealed_words)
    folder = _replay_folder()
    make_private(folder)
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".", delete=False) as file:
        file.write(data)
    replace_file(file.name, folder / job_id)
    paths = sorted(folder.iterdir(), key=lambda path: path.stat().st_mtime)
    for path in paths[:-JOBS_MAX]:
        delete_file(path)


def load_stored_functions(job_id: str, *, alone: bool = False) -> tuple[Any, Any]:
    """Return the map and reduce functions of a job.

    Args:
        alone: this process does nothing else. So it can behave like a worker process of the job,
            with the modules and settings that the job needs.

    Raises:
        JobError: the functions are not stored on this machine, or hold a secret that this process
            lacks.
        FunctionError: the functions cannot be loaded here.
    """
    try:
        data = (_replay_folder() / job_id).read_bytes()
    except OSError:
        raise JobError(
            f"the functions of job {job_id} are not on this machine. Replay the job on the "
            "machine that started it, or call job.replay() in the program that started it"
        ) from None
    data = _reveal(data, f"the functions of job {job_id}")
    if alone:
        PROCESS.become_worker()
    try:
        map, reduce, *_ = pickle.loads(data)
    except Exception as error:  # a user's module can raise anything on import
        raise FunctionError(
            f"the functions of job {job_id} cannot be unpickled here: {error}"
        ) from error
    return map, reduce


def store_for_replay(job_id: str, job: Job | None, calls: list[FailedCall]) -> None:
    """Store the functions if there is a call to repeat; a full disk is no reason to fail."""
    if job is not None and calls:
        with suppress(OSError, FunctionError), no_warnings():  # the submission has warned
            store_functions(job_id, job)
