"""Propagates a script's environment variables to its workers.

A script with an embedded node imports this module before starting its workers, so it must keep its
own imports to a minimum.

The workers of an embedded node receive all variables, with the values they had when the job was
submitted. These workers run on the same machine, so the script can safely use its own tokens there.

On a cluster, workers inherit their node's environment. Variables that the script has set or deleted
since it started are sent with the job, unless their names look secret. This leaves it to the user
to decide which secrets are exposed to a cluster's disks and its other users.

``secret_values.py`` also keeps the values of secret variables out of files.
"""

from __future__ import annotations

import functools
import os
import sys
from collections.abc import Mapping, Sequence

from map_reduce.system import processes

PACKAGE_FOLDER = os.path.join(os.path.dirname(os.path.dirname(__file__)), "")
"""The path of the ``map_reduce`` package, with a trailing separator."""

SECRET_VARIABLES = frozenset(
    {
        *("MAP_REDUCE_TOKEN_FILE", "MR_CERTS_FOLDER"),
        *("SSH_AUTH_SOCK", "SSH_AGENT_PID", "GPG_AGENT_INFO", "DBUS_SESSION_BUS_ADDRESS"),
        *("KUBECONFIG", "DOCKER_CONFIG", "DOCKER_HOST", "NETRC", "PGPASSFILE"),
        *("GOOGLE_APPLICATION_CREDENTIALS", "DATABASE_URL", "SSLKEYLOGFILE"),
    }
)
"""Environment variables that contain a secret, or the path to a secret."""

SECRET_NAME_PATTERN = (
    r"(TOKEN|SECRET|PASSWORD|PASSWD|PASSPHRASE|CREDENTIAL|COOKIE"
    r"|(API|ACCESS|PRIVATE|AUTH|SIGNING|ENCRYPTION)_?KEY)S?(_|$)"
)
"""A pattern for upper-case variable names that look secret.

It matches DB_PASSWORD, AWS_SECRET_ACCESS_KEY and AUTHTOKEN, but not TOKENIZERS_PARALLELISM.
"""

SECRET_NAME_PARTS = ("TOKEN", "SECRET", "PASS", "CREDENTIAL", "COOKIE", "KEY")
"""Substrings for a quick pre-check of variable names.

A name can match ``SECRET_NAME_PATTERN`` only if it contains one of these substrings. Most variable
names contain none, so most scripts avoid the cost of compiling the pattern.
"""

SECRET_LENGTH_MIN = 8
"""Minimum length of a secret value. Shorter values also occur in ordinary text and data."""

SECRET_WORD_LENGTH_MIN = 16
"""Minimum length of a secret value that is a plain word or number, such as "postgres"."""

Secrets = tuple[tuple[str, bytes], ...]
"""The (name, value) pairs of secret environment variables."""

KEY_NAME_PREFIX = "sealing key "
"""The start of the name of a secret that is not a variable, but a key of ``sealed_text.py``."""

DATA_FOLDER_VARIABLE = "MR_DATA_FOLDER"

_OUTER_DATA_FOLDER_VARIABLE = "MAP_REDUCE_OUTER_DATA_FOLDER"
"""Tells workers and their child processes which data folder belongs to their node."""

_PROCESS_SPECIFIC = frozenset(("PWD", "OLDPWD", "SHLVL", "_", "LC_CTYPE"))

THREAD_VARIABLES = (
    *("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS", "BLIS_NUM_THREADS"),
    *("NUMEXPR_NUM_THREADS", "VECLIB_MAXIMUM_THREADS"),
)
"""Environment variables that limit the thread count of numeric libraries.

Most libraries fall back to ``OMP_NUM_THREADS`` if their own variable is not set.
"""

_INDEPENDENT_THREAD_VARIABLES = ("POLARS_MAX_THREADS", "SLURM_CPUS_ON_NODE")
"""The thread limits of Polars and DuckDB, which ignore ``OMP_NUM_THREADS``.

DuckDB has no variable of its own, but takes its default from Slurm's, even outside a Slurm job.
"""

_resource_limits: dict[str, str] = {}
"""The environment variables that restrict this worker to its allotted threads and GPUs."""

_added_thread_variables: list[str] = []
"""The thread limits that this module has set, because the user had not."""

_received_secrets: dict[tuple[str, bytes], None] = {}
"""The script's secrets that this worker received along with the job's functions."""


def import_path() -> list[str]:
    """Return the entries of ``sys.path`` as absolute paths."""
    entries = [entry for entry in sys.path if isinstance(entry, str)]
    try:
        return [os.path.abspath(entry) for entry in entries]
    except FileNotFoundError:
        # The working directory was deleted, so relative entries cannot be resolved.
        return [entry for entry in entries if os.path.isabs(entry)]


@functools.lru_cache(maxsize=1024)
def looks_secret(name: str) -> bool:
    """Return whether a variable's name suggests a secret that cluster workers must not get."""
    name = name.upper()
    if name in SECRET_VARIABLES:
        return True
    if not any(part in name for part in SECRET_NAME_PARTS):
        return False
    # Imported lazily, because importing re would delay the start of the workers.
    import re

    return re.search(SECRET_NAME_PATTERN, name) is not None


def known_secrets() -> Secrets:
    """Return all secrets known to this process.

    They come from its current environment, its initial environment, and the jobs that it has
    received, in that order.
    """
    # This runs for every bad record and journaled call, so bypass os.environ, which would decode
    # every variable each time.
    encoded = getattr(os.environ, "_data", os.environ).copy()
    return (*_select_secrets(tuple(encoded), tuple(encoded.values())), *_received_secrets)


@functools.lru_cache(maxsize=1)
def _select_secrets(names: tuple[bytes, ...], values: tuple[bytes, ...]) -> Secrets:
    now = zip(map(os.fsdecode, names), map(os.fsdecode, values), strict=True)
    secrets = (
        (name, value.strip().encode("utf-8", "surrogatepass"))
        for name, value in (*now, *_read_initial_environment().items())
        if looks_secret(name) and name.isascii() and _is_secret_value(value.strip())
    )
    return tuple(dict.fromkeys(secrets))


def _is_secret_value(value: str) -> bool:
    """Return whether a value is long enough to redact, and is not a path or a variable name."""
    is_plain = value.isalpha() or value.isdigit()
    is_long = len(value) >= (SECRET_WORD_LENGTH_MIN if is_plain else SECRET_LENGTH_MIN)
    return is_long and value not in os.environ and not os.path.exists(value)


def receive_secrets(secrets: Secrets) -> None:
    """Record the secrets that a job's functions contain, so that they can be redacted."""
    _received_secrets.update(dict.fromkeys(secrets))


def collect_variables(whole: bool) -> Mapping[str, str | None]:
    """Return the environment variables to send to workers, with None for each deleted variable.

    Args:
        whole: return all variables, to replace the worker's entire environment.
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
    """Apply the variables received from the script to this process's environment."""
    _remove_thread_limits()
    if whole:
        for name in os.environ.keys() - variables.keys():
            del os.environ[name]
    for name, value in variables.items():
        if value is None:
            os.environ.pop(name, None)
        elif os.environ.get(name) != value:
            os.environ[name] = value
    _apply_resource_limits()
    processes.apply_time_zone()


def mark_data_folder() -> dict[str, str]:
    """Return the variables from which workers learn that their node uses its data folder."""
    folder = os.environ.get(DATA_FOLDER_VARIABLE)
    return {_OUTER_DATA_FOLDER_VARIABLE: folder} if folder else {}


def has_inherited_data_folder() -> bool:
    """Return whether ``MR_DATA_FOLDER`` names the folder of a node that this process works for."""
    folder = os.environ.get(DATA_FOLDER_VARIABLE)
    if not folder:
        return False
    # A job on an embedded node replaces the worker's environment, so check the initial one too.
    environments = (os.environ, _read_initial_environment())
    return any(known.get(_OUTER_DATA_FOLDER_VARIABLE) == folder for known in environments)


def set_worker_resources(threads: int, gpus: Sequence[str] = ()) -> None:
    """Restrict this process to the given GPUs and number of threads.

    A thread count set by the user takes precedence. The limits stay in effect after
    :func:`set_variables`. Pass 0 or () for no limit.
    """
    _remove_thread_limits()
    _resource_limits.clear()
    if threads:
        names = (*THREAD_VARIABLES, *_INDEPENDENT_THREAD_VARIABLES)
        _resource_limits.update(dict.fromkeys(names, str(threads)))
    if gpus:
        _resource_limits["CUDA_VISIBLE_DEVICES"] = ",".join(gpus)
    _apply_resource_limits()


def _apply_resource_limits() -> None:
    has_general_limit = THREAD_VARIABLES[0] in os.environ
    for name, value in _resource_limits.items():
        if name == "CUDA_VISIBLE_DEVICES":
            os.environ[name] = value
            # AMD's runtime would prefer this variable, and give every worker the same GPUs.
            os.environ.pop("HIP_VISIBLE_DEVICES", None)
        elif name not in os.environ and not (has_general_limit and name in THREAD_VARIABLES):
            os.environ[name] = value
            _added_thread_variables.append(name)


def _remove_thread_limits() -> None:
    while _added_thread_variables:
        name = _added_thread_variables.pop()
        if os.environ.get(name) == _resource_limits[name]:
            del os.environ[name]


_read_initial_environment = functools.cache(processes.initial_environment)
