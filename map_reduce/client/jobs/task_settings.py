"""Builds the settings that nodes need to run a user's functions, for both jobs and loops."""

from __future__ import annotations

import os
import sys
import zlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from map_reduce.errors import ConfigError
from map_reduce.job import Job, Options
from map_reduce.messages.base import SECONDS_MAX
from map_reduce.messages.cache import FileTracking
from map_reduce.messages.identifiers import Member
from map_reduce.messages.work import TaskRules
from map_reduce.pickling.buffers import without_buffers
from map_reduce.pickling.ownership import ON_GPU_MODULE
from map_reduce.session.cluster import Session
from map_reduce.shipping.installed_imports import (
    digest_of_imports,
    find_job_packages,
    list_modules_for_workers,
    request_configurable,
    select_preloadable,
)
from map_reduce.shipping.modules import UsedModules
from map_reduce.util.environment import KEY_NAME_PREFIX, Secrets, known_secrets
from map_reduce.util.native import compiled

if TYPE_CHECKING:
    from map_reduce.plan.plan import PipelinePlan


def check_placement(session: Session, options: Options) -> None:
    """Raise ConfigError if the session cannot place workers as the options request."""
    if session.uses_engine and (options.workers_per_node or options.gpus_per_worker):
        raise ConfigError(
            "workers_per_node and gpus_per_worker cannot be used on an engine, which places tasks "
            "by itself. Limit the engine's own workers, or run the job on a ring"
        )


def place_gpu_functions(
    rules: TaskRules, session: Session, work: Job | PipelinePlan | None
) -> TaskRules:
    """Return the rules with those for ``on_gpu``. See ``gpu_placement.add_gpu_rules``."""
    if not _has_gpu_functions() or rules.gpus_per_worker or session.inline or session.uses_engine:
        return rules
    from map_reduce.client.jobs.gpu_placement import add_gpu_rules

    return add_gpu_rules(rules, session, work)


def _has_gpu_functions() -> bool:
    """Return whether the script has used ``on_gpu``, without importing its module."""
    module = sys.modules.get(ON_GPU_MODULE)
    return module is not None and module.GpuFunction.is_used


def describe_imports(
    session: Session,
    pickled: bytes,
    used: UsedModules,
    work: Job | PipelinePlan,
    item_packages: Iterable[str] = (),
    *,
    has_limits: bool = False,
    is_pool_call: bool = False,
) -> tuple[bytes, bytes]:
    """Return the values of ``Functions.imports`` and ``Functions.modules`` for a job or plan.

    Args:
        is_pool_call: whether the functions are those of a ``Pool`` call. Its workers can run other
            functions first, which could configure pydantic.

    Raises:
        ConfigError: the session uses an engine, and the work has an ``on_gpu`` function.
    """
    if session.uses_engine and _has_gpu_functions():
        from map_reduce.client.jobs.gpu_placement import reject_on_engine

        reject_on_engine(work)
    if not session.is_private or session.inline is not None:
        if session.is_embedded:
            return b"", b""
        pydantic = set() if is_pool_call else _select_pydantic(used, (), private=False)
        request = request_configurable(used, (), private=False, pydantic=pydantic)
        return digest_of_imports() + request, b""
    code = without_buffers(pickled)
    named = find_job_packages(code, used.installed, used.own)
    named.update(item_packages)
    packages = set(select_preloadable(named))
    if not isinstance(work, Job) or work.save_as:
        # Imported lazily, to keep startup fast.
        from map_reduce.client.checks.required_modules import (
            list_table_packages,
        )

        # A job that uses these modules, NumPy or pandas probably has values that only pyarrow can
        # convert.
        has_other_types = any(name in code for name in (b"decimal", b"uuid", b"zoneinfo"))
        is_plain = compiled and not (packages or has_other_types) and "pandas" not in sys.modules
        for_tables = list_table_packages(work)
        packages |= for_tables
        can_defer = is_plain and not has_limits and packages == {"pyarrow"}
        if "pyarrow" in for_tables and not (can_defer and session.defer_pandas()):
            # pyarrow imports pandas when it builds an array from Python values.
            packages.add("pandas")
    if session.reads_tables:
        packages.add("pyarrow")
    names = list_modules_for_workers(named | packages)
    pydantic = set() if is_pool_call else _select_pydantic(used, names, private=True)
    request = request_configurable(used, names, private=True, pydantic=pydantic)
    modules = " ".join(names).encode()
    return " ".join(sorted(packages)).encode() + request, modules and zlib.compress(modules, 1)


def _select_pydantic(used: UsedModules, modules: Iterable[str], private: bool) -> set[str]:
    if "pydantic.main" not in sys.modules:
        return set()
    # Imported lazily, because only scripts that use pydantic need it.
    from map_reduce.shipping.pydantic_imports import select_pydantic_modules

    return select_pydantic_modules(used, modules, private)


def find_embedded_secrets(pickled: bytes, is_private: bool) -> Secrets:
    """Return the secrets in pickled functions that are not in the workers' environment.

    The result includes the keys of the functions' sealed strings (``util/sealed_text.py``).
    """
    secrets = tuple(
        secret for secret in known_secrets() if not (is_private and secret[0] in os.environ)
    )
    if not secrets:
        return ()
    # Imported lazily, because many programs have no secrets.
    from map_reduce.util.secret_values import find_secrets

    code = without_buffers(pickled)
    keys = [
        key for key in secrets if key[0].startswith(KEY_NAME_PREFIX) and key[0].encode() in code
    ]
    return (*find_secrets(code, secrets), *keys)


def make_task_rules(
    options: Options, avoided: tuple[Member, ...] = (), *, is_inline: bool = False
) -> TaskRules:
    """Convert a job's options to the ``TaskRules`` that are sent to the nodes.

    Inline tasks request no GPUs, because they use whichever GPUs the script has.
    """
    skip = options.skip
    return TaskRules(
        skips=skip is not None,
        skips_max=-1 if skip is None or skip.up_to is None else skip.up_to,
        skips_share_max=0.0 if skip is None or skip.share is None else float(skip.share),
        timeout_s=min(float(options.timeout_s or 0.0), SECONDS_MAX),
        memory_mb_max=options.memory_mb_max or 0,
        backups=options.backups,
        priority=float(options.priority),
        result_ttl_s=float(options.result_ttl_s or 0.0),
        profile=options.profile,
        workers_per_node=options.workers_per_node or 0,
        gpus_per_worker=0 if is_inline else options.gpus_per_worker,
        avoided_nodes=avoided,
        divide_by_time=options.divide_by_time,
        files=None if options.caching is None else FileTracking(),
    )
