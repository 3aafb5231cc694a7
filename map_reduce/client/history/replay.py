"""Calls a job's function again with the record that made it fail.

The call is repeated in this process, so that a debugger can stop at the error. If the call's
arguments are small, the worker sends them along with the failure or the skipped record. They are
therefore available for as long as the job is in the history, even after its data has been deleted.

The submitting program has the functions already. For ``map-reduce replay``, it saves a copy in the
user's state folder if a call has failed. The values of secret variables are removed from that copy
and from the calls, and are restored from the environment.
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

from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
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
from map_reduce.util.secret_values import conceal, reveal
from map_reduce.util.user_folders import state_folder
from map_reduce.util.user_warnings import no_warnings

JOBS_MAX = 50
"""Maximum number of jobs whose functions are stored for replay."""

_CALLERS = (
    "map_reduce.cli",
    "map_reduce.client.history",
    "map_reduce.execution.loops",
    "map_reduce.execution.operations",
    "map_reduce.execution.pipeline",
    "map_reduce.plan",
    "map_reduce.util",
    "asyncio",
    "concurrent.futures",
)
"""The packages whose frames precede the user's function in a traceback."""

BYTES_MAX = 16 << 20
"""Maximum pickled size of the functions that are stored for one job."""


class FailedCall(NamedTuple):
    """A failed call of a user's function, with its record's location and pickled arguments."""

    where: str
    pickled: bytes


def list_failed_calls(failure: Failure | None, tally: Tally) -> list[FailedCall]:
    """Return the call that failed the job, followed by the calls for skipped records and keys."""
    ended = [] if failure is None else [FailedCall("the failure", failure.call)]
    skipped = [FailedCall(f"{bad.where}: {bad.record}", bad.call) for bad in tally.skipped]
    return [call for call in ended + skipped if call.pickled]


def select_call(calls: list[FailedCall], number: int) -> FailedCall:
    """Return the failed call with the given one-based number.

    Raises JobError if there are no failed calls, and ConfigError if the number is out of range.
    """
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
        pdb: if the function raises, open the debugger at the failing line, and then return None.

    Raises:
        JobError: the arguments contain a secret that is not available in this process.
        Exception: any exception that the function raises.
    """
    phase, arguments = unpickle(_restore_secrets(call.pickled, "the record"))
    function = map if phase == "map" else reduce
    try:
        result = call_and_wait(function, *arguments)
        return list(result) if isinstance(result, Iterator) else result
    except Exception as error:
        if not pdb:
            raise
        import pdb as debugger  # noqa: T100  the user requested the debugger

        print_user_traceback(error)
        debugger.post_mortem(error.__traceback__)
        return None


def _restore_secrets(data: bytes, what: str) -> bytes:
    try:
        return reveal(data, accepts_others=True)
    except ConfigError as error:
        raise JobError(f"{what} cannot be loaded: {error}") from None


def print_user_traceback(error: Exception) -> None:
    """Print the traceback of an exception in user code, omitting the library's leading frames."""
    frames = error.__traceback__
    while frames is not None and frames.tb_frame.f_globals.get("__package__") in _CALLERS:
        frames = frames.tb_next
    traceback.print_exception(error.with_traceback(frames or error.__traceback__))


def _replay_folder() -> Path:
    return state_folder() / "replay"


def _replay_path(job_id: str) -> Path:
    return _replay_folder() / f"{job_id}.{PROTOCOL_NUMBER}"


def store_functions(job_id: str, job: Job) -> None:
    """Store a job's functions, so that another program of the same user can replay its calls.

    The copy has no ``sys.argv`` and no values of secret variables. Arguments that the functions
    hold in variables are masked if they look secret.

    Raises:
        OSError: the state folder is not writable.
        FunctionError: the functions can no longer be pickled.
    """
    data = pickle_functions(job, has_arguments=False)
    if len(data) > BYTES_MAX:
        return
    # An argument that is a secret variable's value must be concealed, so that it can be restored.
    data = mask_arguments(conceal(data, known_secrets()), [*map(str, sys.argv)])
    folder = _replay_folder()
    make_private(folder)
    with tempfile.NamedTemporaryFile(dir=folder, prefix=".", delete=False) as file:
        file.write(data)
    replace_file(file.name, _replay_path(job_id))
    paths = sorted(folder.iterdir(), key=lambda path: path.stat().st_mtime)
    for path in paths[:-JOBS_MAX]:
        delete_file(path)


def load_stored_functions(job_id: str, *, alone: bool = False) -> tuple[Any, Any]:
    """Load and return the stored map and reduce functions of a job.

    Args:
        alone: whether this process does nothing else. If so, it is set up like one of the job's
            workers, with the modules and settings that the job needs.

    Raises:
        JobError: the functions are not stored on this machine, belong to another release, or
            contain a secret that is not available in this process.
        FunctionError: the functions cannot be loaded here.
    """
    try:
        data = _replay_path(job_id).read_bytes()
    except OSError:
        if any(path != _replay_path(job_id) for path in _replay_folder().glob(f"{job_id}*")):
            raise JobError(
                f"job {job_id} ran with another version of map-reduce, and this version cannot "
                "load its functions. Run the program again, and replay the new job"
            ) from None
        raise JobError(
            f"the functions of job {job_id} are not on this machine. Replay the job on the "
            "machine that started it, or call job.replay() in the program that started it"
        ) from None
    data = _restore_secrets(data, f"the functions of job {job_id}")
    if alone:
        PROCESS.become_worker()
    try:
        map, reduce, *_ = pickle.loads(data)
    except Exception as error:
        # A user's module can raise any exception when it is imported.
        raise FunctionError(
            f"the functions of job {job_id} cannot be unpickled here: {error}"
        ) from error
    return map, reduce


def store_for_replay(job_id: str, job: Job | None, calls: list[FailedCall]) -> None:
    """Store the functions if there is a call to replay. Errors such as a full disk are ignored."""
    if job is not None and calls:
        # Suppress warnings, because they were already shown when the job was submitted.
        with suppress(OSError, FunctionError), no_warnings():
            store_functions(job_id, job)
