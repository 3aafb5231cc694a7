"""The command ``map-reduce doctor``, which finds problems with this machine and its cluster.

It suggests fixes, but changes nothing. It runs the same checks as a node or client, and prints
their messages.
"""

from __future__ import annotations

import argparse
import dataclasses
import difflib
import importlib.util
import os
import platform
import tempfile
import time
from collections.abc import Iterable, Iterator, Mapping
from pathlib import Path
from typing import NamedTuple

from map_reduce._version import PYTHON, describe_build, describe_this_build, version_sort_key
from map_reduce.cache.folder_store import diagnose_folder
from map_reduce.cli.exit_status import EXIT_USAGE
from map_reduce.cli.status import SMALL_RING_WARNINGS
from map_reduce.client.cluster.connect import open_cluster
from map_reduce.client.cluster.findings import EXIT_STATUSES
from map_reduce.client.cluster.health import ClusterHealth
from map_reduce.client.cluster.jobs import describe_running_jobs, iter_job_lines, merge_job_lines
from map_reduce.client.cluster.packages import (
    EnvironmentDifferences,
    compare_environments,
    list_nodes,
)
from map_reduce.client.cluster.ring_report import RingReport, ring_report
from map_reduce.client.reporting.missing_extension import describe_missing_extension
from map_reduce.dht.blocks.disk_space import DiskSpaceMonitor
from map_reduce.dht.transport.credentials import Certificates, Credentials
from map_reduce.dht.transport.roles import WARN_DAYS, Role
from map_reduce.errors import ClusterError, ConfigError, NoNodeError
from map_reduce.messages import ENDED, NodeStatus
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.configs import ENVIRONMENT_PREFIX, ClusterConfig, NodeConfig, crowding
from map_reduce.server.discovery import certs_in_use, find_cluster, find_origin
from map_reduce.server.health import HINTS
from map_reduce.server.hostnames import own_host
from map_reduce.server.tokens import credentials
from map_reduce.system import IS_WINDOWS, LIMITATIONS
from map_reduce.system.machine import memory_bytes
from map_reduce.system.processes import open_files_limits
from map_reduce.util import native
from map_reduce.util.data_folder import choose_data_folder, make_private
from map_reduce.util.hints import ClusterOrigin, upgrade_nodes_hint
from map_reduce.util.user_folders import cache_folder

OPEN_FILES_MIN = 1024


class CheckResult(NamedTuple):
    """The result of one check. If ``status`` is 0, the check passed and ``advice`` is empty.

    ``is_note`` marks a result that is not a problem, but that the user should know about.
    ``is_warning`` marks a fault that should be fixed, but does not change the exit status.
    """

    text: str
    status: int = 0
    advice: str = ""
    is_note: bool = False
    is_warning: bool = False

    def __str__(self) -> str:
        if self.is_warning:
            return f"  WARN   {self.text}"
        if not self.status:
            return f"  {'note' if self.is_note else 'ok':<7}{self.text}"
        return f"  ERROR  {self.text}" + (f"\n         fix: {self.advice}" if self.advice else "")


def doctor(address: str | None, certs: Path | None) -> tuple[str, int]:
    """Run all checks, and return the report and the exit status.

    The status is 0 if all checks pass, and otherwise the lowest status of the failed checks.
    """
    machine = [*_check_machine(certs or certs_in_use())]
    cluster = [*_check_cluster(address, certs)]
    sections = {"the cluster": cluster, "this machine": machine}
    lines = []
    for heading, results in sorted(sections.items(), key=lambda item: _all_pass(item[1])):
        lines += [heading, *map(str, sorted(results, key=lambda result: not result.status)), ""]
    problems = [line.status for line in (*machine, *cluster) if line.status]
    faults = len(problems) + sum(result.is_warning for result in cluster)
    lines.append(f"{faults} to fix" if faults else "no problems")
    return "\n".join(lines), min(problems, default=0)


def _all_pass(results: list[CheckResult]) -> bool:
    return not any(result.status for result in results)


def _check_machine(certs: Path | None) -> Iterator[CheckResult]:
    yield CheckResult(f"map-reduce {describe_this_build()}, Python {platform.python_version()}")
    # The C extension is optional, so its absence is not reported as a problem.
    if native.compiled is None:
        yield CheckResult(describe_missing_extension(), is_note=True)
    yield from _check_bytecode(Path(__file__))
    try:
        config = NodeConfig.from_environment()
    except ConfigError as error:
        yield CheckResult(str(error), EXIT_USAGE, "correct the variable, or unset it")
        return
    yield from _check_env_var_typos(os.environ)
    memory_mb = memory_bytes() >> 20
    users = "1 worker has" if config.slots == 1 else f"{config.slots} workers share"
    workers = f"{users} {memory_mb:,} MiB of memory"
    advice = crowding(config.slots)
    yield CheckResult(workers, 1 if advice else 0, advice)
    _, hard = open_files_limits()
    if hard < OPEN_FILES_MIN:
        advice = "raise the limit (ulimit -n, or LimitNOFILE= in systemd)"
        yield CheckResult(f"a process can open only {hard} files", 1, advice)
    yield from _check_disks(config)
    yield from (CheckResult(note, is_note=True) for note in LIMITATIONS)
    if not IS_WINDOWS:
        yield from _check_credentials(config, certs)


def _check_bytecode(module: Path) -> Iterator[CheckResult]:
    """Report if an imported module of this package has no cached bytecode.

    Python would have written the bytecode during the import if it had been able to.
    """
    if module.suffix == ".py" and not Path(importlib.util.cache_from_source(str(module))).exists():
        yield CheckResult(
            "map-reduce has no bytecode, and Python cannot write any here, so each process "
            "compiles it again. That can double the time of small jobs\n         install it with "
            f'UV_COMPILE_BYTECODE=1, or run: python -m compileall -q "{module.parents[1]}"',
            is_note=True,
        )


def _check_env_var_typos(environ: Mapping[str, str]) -> Iterator[CheckResult]:
    """Report environment variables that look like misspelled settings, which a node ignores."""
    fields = (*dataclasses.fields(ClusterConfig), *dataclasses.fields(NodeConfig))
    settings = [field.metadata["variable"] for field in fields]
    for name in environ:
        if name.startswith(ENVIRONMENT_PREFIX) and name not in settings:
            for setting in difflib.get_close_matches(name, settings, 1, 0.85):
                yield CheckResult(f"{name} is not a setting", EXIT_USAGE, f"rename it to {setting}")


def _check_disks(config: NodeConfig) -> Iterator[CheckResult]:
    folders = {"temporary": Path(tempfile.gettempdir())}
    if config.data_folder is not None and config.data_folder.exists():
        folders["data"] = config.data_folder
        try:
            make_private(choose_data_folder(config.data_folder))
        except ConfigError as error:
            yield CheckResult(str(error), EXIT_USAGE)
    for kind, folder in folders.items():
        if not os.access(folder, os.W_OK | os.X_OK):
            advice = "choose another folder with TMPDIR or MR_DATA_FOLDER"
            yield CheckResult(f"the {kind} folder {folder} is not writable", 1, advice)
        elif shortage := DiskSpaceMonitor([folder], config.disk_keep_mb).describe_shortage():
            yield CheckResult(shortage, EXIT_STATUSES["disk"], "free some space in it")
        else:
            yield CheckResult(f"the {kind} folder {folder} has enough free space")


def _check_credentials(config: NodeConfig, certs: Path | None) -> Iterator[CheckResult]:
    """Check the token or certificates, and whether they allow a node to listen on its address."""
    try:
        identity = credentials(certs)
        is_client = isinstance(identity, Certificates) and identity.loaded.own.role is Role.CLIENT
        if not is_client:
            identity.check_listening(Address(own_host(config.host), config.port))
    except ConfigError as error:
        yield CheckResult(str(error), EXIT_USAGE)
        return
    yield _check_expiry(identity)


def _check_expiry(identity: Credentials) -> CheckResult:
    if not isinstance(identity, Certificates):
        return CheckResult("the authentication token for local connections is valid")
    days = (identity.loaded.ends_at_s - time.time()) / 86400
    text = (
        f"the certificates in {identity.folder} belong to {identity.loaded.own} "
        f"and are valid for {days:.0f} days"
    )
    if days < WARN_DAYS:
        return CheckResult(text, EXIT_STATUSES["certificates"], HINTS["certificates"])
    return CheckResult(text)


def _check_cluster(address: str | None, certs: Path | None) -> Iterator[CheckResult]:
    cluster = None
    try:
        cluster = find_cluster(address)
        if cluster is None:
            yield from _check_cache_folder()
        if cluster is None and IS_WINDOWS:
            yield CheckResult("scripts run their jobs locally; for clusters, use WSL")
            return
        if cluster is None:
            yield CheckResult(
                "no cluster is configured, so scripts run their jobs locally. To start a cluster:"
            )
            yield CheckResult("map-reduce cluster --nodes 3 --detach")
            return
        report = ring_report(address, certs)
        with open_cluster(address, certs) as session:
            packages = compare_environments(session, [*report.nodes])
    except NoNodeError as error:
        if error.untrusted and cluster is not None and find_origin(cluster.addresses) == "up":
            yield from _check_jobs_over_ssh()
        advice = "start its nodes, or choose another cluster: map-reduce use HOST:PORT"
        yield CheckResult(str(error), EXIT_STATUSES["ring"], "" if error.untrusted else advice)
    except ClusterError as error:
        yield CheckResult(str(error), EXIT_STATUSES["ring"])
    except ConfigError as error:
        yield CheckResult(str(error), EXIT_USAGE)
    else:
        jobs = merge_job_lines(iter_job_lines(report.nodes))
        yield from _check_jobs({job.id: job.name for job in jobs if job.phase not in ENDED})
        yield from _check_ring(report, cluster.source)
        yield from _check_packages(packages)


def _check_jobs(running: Mapping[str, str]) -> Iterator[CheckResult]:
    if running:
        advice = "before an upgrade that changes the protocol, let all jobs finish"
        yield CheckResult(f"{describe_running_jobs(running)}\n         {advice}", is_note=True)


def _check_jobs_over_ssh() -> Iterator[CheckResult]:
    # Imported lazily, because these modules do not work on Windows.
    from map_reduce.cli.ssh_setup.hosts import HostError
    from map_reduce.cli.ssh_setup.running_jobs import query_jobs_of_other_protocol

    try:
        yield from _check_jobs(query_jobs_of_other_protocol())
    except (HostError, ConfigError) as error:
        yield CheckResult(str(error), is_note=True)


def _check_cache_folder() -> Iterator[CheckResult]:
    folder = cache_folder()
    if os.path.exists(folder) and (problem := diagnose_folder(folder)):
        text = f"results cannot be cached: {problem}. Set MR_CACHE_FOLDER to use another folder"
        yield CheckResult(text, is_warning=True)


def _check_ring(report: RingReport, source: str) -> Iterator[CheckResult]:
    size = len(report.census.ring())
    yield CheckResult(
        f"{size} node{'s are' if size != 1 else ' is'} reachable, found through {source}"
    )
    for finding in ClusterHealth.of_ring(report).problems:
        yield CheckResult(
            f"{finding.word}: {finding.description}", EXIT_STATUSES[finding.word], finding.advice
        )
    if report.is_client_blocked:
        yield CheckResult(
            "too few bulk data ports are reachable to run a job",
            EXIT_STATUSES["ring"],
            "open the ports listed in the warnings",
        )
    yield from (CheckResult(text, is_warning=True) for text in report.warnings)
    origin = find_origin(member.address for member in report.nodes)
    pythons = {node.python for node in report.nodes.values()}
    if pythons - {PYTHON}:
        text = f"the nodes run Python {', '.join(sorted(pythons))}, but this is Python {PYTHON}"
        restart = upgrade_nodes_hint(origin, at_once=True)
        advice = f"use the nodes' Python here; or, to switch them to Python {PYTHON}, {restart}"
        yield CheckResult(text, 1, advice)
    yield from _check_builds(report.nodes.values(), origin)
    if size in SMALL_RING_WARNINGS:
        yield CheckResult(SMALL_RING_WARNINGS[size], is_note=True)


def _check_builds(nodes: Iterable[NodeStatus], origin: ClusterOrigin) -> Iterator[CheckResult]:
    """Check that the nodes and this machine run the same build of map-reduce.

    A client with a different build is not a problem, because clients are upgraded last.
    """
    by_build: dict[str, list[Member]] = {}
    for node in nodes:
        build = describe_build(node.version, node.code_digest)
        by_build.setdefault(build, []).append(node.member)
    own = describe_this_build()
    advice = f"to install this machine's version on the nodes, {upgrade_nodes_hint(origin)}"
    if len(by_build) > 1:
        builds = sorted(by_build, key=version_sort_key)
        lines = [f"{build} on {list_nodes(by_build[build])}" for build in builds]
        text = "\n           ".join(["the nodes run different versions:", *lines])
        yield CheckResult(text, 1, advice)
    elif own in by_build:
        yield CheckResult(f"the nodes run map-reduce {own}, as this machine does")
    elif by_build:
        text = f"the nodes run map-reduce {min(by_build)}, and this machine has {own}"
        yield CheckResult(f"{text}\n         they are compatible; {advice}", is_note=True)


def _check_packages(found: EnvironmentDifferences) -> Iterator[CheckResult]:
    """Report the differences between the packages on the nodes and in this environment.

    A missing package is not a problem, because few jobs use all packages, and tasks avoid nodes
    that do not have the ones they need.
    """
    if found.versions:
        text = "\n           ".join(["packages have different versions:", *found.versions])
        yield CheckResult(text, 1, found.cure)
    if found.missing:
        heading = "some nodes lack packages, and tasks that need them avoid those nodes:"
        text = "\n           ".join([heading, *found.missing])
        yield CheckResult(f"{text}\n         if jobs need them, {found.cure}", is_note=True)
    if found.silent:
        text = f"no package list was received from {list_nodes(found.silent)}"
        yield CheckResult(text, is_note=True)
    elif found.compared and not (found.versions or found.missing):
        yield CheckResult("the nodes have the same packages as this environment")


def diagnose(options: argparse.Namespace) -> int:
    """Run ``map-reduce doctor``."""
    text, status = doctor(options.address, options.certs_folder)
    print(text)
    return status
