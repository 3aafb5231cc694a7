"""Pickles a loop's function, and determines which nodes cannot run it."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable
from typing import TYPE_CHECKING

from map_reduce.client.jobs.task_settings import describe_imports, find_embedded_secrets
from map_reduce.client.loops.dependencies import CodeBytes
from map_reduce.errors import ClusterError
from map_reduce.job import Job
from map_reduce.messages.identifiers import Member
from map_reduce.session.cluster import Session
from map_reduce.shipping.functions import gather_functions, pickle_functions
from map_reduce.shipping.modules import UsedModules

if TYPE_CHECKING:
    from map_reduce.shipping.large_values import SeparateBuffers


def pickle_code(
    session: Session,
    job: Job,
    function: object,
    item_packages: Iterable[str] = (),
    separate: SeparateBuffers | None = None,
) -> tuple[CodeBytes, set[Member]]:
    """Pickle the job's functions, and find the nodes to avoid because of package mismatches.

    Args:
        function: the function that is called for every item.
        item_packages: the packages that workers need to unpickle the items.
        separate: if given, receives the buffers, which are then excluded from the pickled code.
            Only the calls of a ``Pool`` have this argument.

    Raises:
        FunctionError: the functions cannot be pickled.
        ConfigError: the functions need a package that no node has.
    """
    if session.inline is not None:
        # Inline mode calls the script's own objects, so a token replaces the pickle.
        lent = session.inline.register_functions(gather_functions(job), job.options.caching)
        code = CodeBytes(lent.token, b"", ())
        code.lent = lent
        return code, set()
    used = UsedModules()
    avoided = set[Member]()
    data = pickle_functions(job, private=session.is_private, used=used, separate=separate)
    if used.installed and not session.is_embedded:
        from map_reduce.client.checks import package_check, required_modules

        # If the cluster is unreachable, the run itself waits for it or reports the error.
        with contextlib.suppress(ClusterError):
            session.recent_members()
        policy = job.options.on_package_mismatch
        if policy != "ignore":
            needs = required_modules.list_function_modules(function, used)
            avoided |= package_check.require_modules(session, needs)
        others = package_check.check_packages(session, used.installed, policy)
        # Avoid nodes with different package versions only if at least one other node remains.
        if not (avoided | others).issuperset(session.last_members):
            avoided |= others
    pickles = [data] if separate is None else [data, *separate.pickles]
    secrets = {
        secret: None
        for part in pickles
        for secret in find_embedded_secrets(part, session.is_private)
    }
    imports, modules = describe_imports(
        session, data, used, job, item_packages, is_pool_call=separate is not None
    )
    return CodeBytes(data, imports, tuple(secrets), modules), avoided
