"""Pass a script's environment on to its workers.

A script with an embedded node imports this before it starts its workers, so this imports little.

Workers of an embedded node get all variables, with their values at the submission of the job: they
run on the same machine, and a script can use its own tokens.

On a cluster, workers have the environment of their node. Variables that the script has set or
deleted since its start are sent with the job, except those whose names look secret: the user
decides which secrets a cluster's disks and other users can see.

The values of such variables are also kept out of files: see ``secret_values.py``.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Mapping, Sequence

from map_reduce.system import processes

PACKAGE_FOLDER = os.path.join(os.path.dirname(os.path.dirname(__file__)), "")
"""The folder of this library, with a separator at its end."""

SECRET_VARIABLES = frozenset(
    {
        *("MAP_REDUCE_TOKEN_FILE", "MR_CERTS_FOLDER"),
        *("SSH_AUTH_SOCK", "SSH_AGENT_PID", "GPG_AGENT_INFO", "DBUS_SESSION_BUS_ADDRESS"),
        *("KUBECONFIG", "DOCKER_CONFIG", "DOCKER_HOST", "NETRC", "PGPASSFILE"),
        *("GOOGLE_APPLICATION_CREDENTIALS", "DATABASE_URL", "SSLKEYLOGFILE"),
    }
)
"""Variables that contain a secret, or the path to one."""

SECRET_NAME_PATTERN = (
    r"(TOKEN|SECRET|PASSWORD|PASSWD|PASSPHRASE|CREDENTIAL|COOKIE"
    r"|(API|ACCESS|PRIVATE|AUTH|SIGNING|ENCRYPTION)_?KEY)S?(_|$)"
)
"""Matches names of variables, in capitals, that look secret: DB_PASSWORD, AWS_SECRET_ACCESS_KEY,
AUTHTOKEN, but not TOKENIZERS_PARALLELISM."""

SECRET_NAME_PARTS = ("TOKEN", "SECRET", "PASS", "CREDENTIAL", "COOKIE", "KEY")
"""Each match has one of these. Most names have none; then no script waits for the pattern."""

SECRET_LENGTH_MIN = 8
"""Shorter values are not searched for, because they occur in ordinary text and data."""

SECRET_WORD_LENGTH_MIN = 16
"""The same for a value that is a plain word or number, such as "postgres"."""

Secrets = tuple[tuple[str, bytes], ...]
"""The names and values of secret variables."""

_PROCESS_SPECIFIC = frozenset(("PWD", "OLDPWD", "SHLVL", "_", "LC_CTYPE"))

THREAD_VARIABLES = (
    *("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS"),
    *("NUMEXPR_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"),
)
"""Limit the threads of numeric libraries. Most fall back on the first if their own is not set."""

_share: dict[str, str] = {}
"""The variables that describe this worker's share of its node."""

_added: list[str] = []
"""Those of THREAD_VARIABLES that the user has not set."""

_received: dict[tuple[str, bytes], None] = {}
"""The script's secrets that came with the functions of this worker."""


def import_path() -> list[str]:
    """Return the folders from which this process imports, as absolute paths."""
    entries = [entry for entry in sys.path if isinstance(entry, str)]
    try:
        return [os.path.abspath(entry) for entry in entries]
    except FileNotFoundError:  # the current folder was deleted
        return [entry for entry in entries if os.path.isabs(entry)]


def looks_secret(name: str) -> bool:
    """Whether a variable is kept from workers on a cluster."""
    name = name.upper()
    if name in SECRET_VARIABLES:
        return True
    if not any(part in name for part in SECRET_NAME_PARTS):
        return False
    import re  # late: it would delay the start of workers

    return re.search(SECRET_NAME_PATTERN, name) is not None


def known_secrets() -> Secrets:
    """Return the secrets that this process knows: those in its environment, now or at its start,
    and those that came with a job. The present values come first."""
    # Each bad record asks, and the public mapping would decode all variables each time.
    encoded = tuple(getattr(os.environ, "_data", os.environ).items())
    return (*_select_secrets(encoded), *_received)


@functools.lru_cache(maxsize=1)
def _select_secrets(encoded: tuple[tuple[bytes, bytes], ...]) -> Secrets:
    now = ((os.fsdecode(name), os.fsdecode(value)) for name, value in encoded)
    secrets = (
        (name, value.strip().encode("utf-8", "surrogatepass"))
        for name, value in (*now, *_read_initial_environment().items())
        if looks_secret(name) and name.isascii() and _is_secret_value(value.strip())
    )
    return tuple(dict.fromkeys(secrets))


def _is_secret_value(value: str) -> bool:
    """Whether a value can be told from data, and is not the file or variable that has a secret."""
    is_plain = value.isalpha() or value.isdigit()
    is_long = len(value) >= (SECRET_WORD_LENGTH_MIN if is_plain else SECRET_LENGTH_MIN)
    return is_long and value not in os.environ and not os.path.exists(value)


def receive_secrets(secrets: Secrets) -> None:
    """Note the secrets that a job's functions hold."""
    _received.update(dict.fromkeys(secrets))


def collect_variables(whole: bool) -> Mapping[str, str | None]:
    """Return the variables to send: their values, and None for deleted ones.

    Args:
        whole: return all variables, to replace the worker's environment.
    """
    now = dict(os.environ)
    if whole:
        return now
    before = _read_initial_environment()
    changed = {name: value for name, value in now.items() if before.get(name) != value}
    deleted = dict.fromkeys(before.keys() - now.keys())
    return {
        name: value
        for name, value in {**changed, **deleted}.items()
        if name not in _PROCESS_SPECIFIC and not looks_secret(name)
    }


def set_variables(variables: Mapping[str, str | None], whole: bool) -> None:
    """Apply the received variables to this process's environment."""
    _remove_thread_limits()
    if whole:
        for name in os.environ.keys() - variables.keys():
            del os.environ[name]
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        elif os.environ.get(name) != value:
            os.environ[name] = value
    _apply_share()
    processes.apply_time_zone()


def set_worker_share(threads: int, gpus: Sequence[str] = ()) -> None:
    """Limit this process to these GPUs, and to ``threads`` threads unless the user set a number.
    The limits outlast :func:`set_variables`. 0 and () are no limits."""
    _remove_thread_limits()
    _share.clear()
    if threads:
        _share.update(dict.fromkeys(THREAD_VARIABLES, str(threads)))
    if gpus:
        _share["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
    _apply_share()


def _apply_share() -> None:
    has_general_limit = THREAD_VARIABLES[0] in os.environ
    for name, value in _share.items():
        if name not in THREAD_VARIABLES:
            os.environ[name] = value
        elif not has_general_limit and name not in os.environ:
            os.environ[name] = value
            _added.append(name)


def _remove_thread_limits() -> None:
    while _added:
        name = _added.pop()
        if os.environ.get(name) == _share[name]:
            del os.environ[name]


_read_initial_environment = functools.cache(processes.initial_environment)
