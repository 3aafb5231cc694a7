"""The commands ``map-reduce up`` and ``down``."""

from __future__ import annotations

import argparse
import contextlib
import os
import sys
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Any

from map_reduce._version import PYTHON
from map_reduce.cli.exit_status import EXIT_FAILED
from map_reduce.cli.ssh_flags import read_ssh_flags
from map_reduce.cli.ssh_setup.down import stop_cluster_nodes
from map_reduce.cli.ssh_setup.hosts import SshHost, parse_host, parse_hosts_file
from map_reduce.cli.ssh_setup.planning import apply_flags
from map_reduce.cli.ssh_setup.state import lock_deployment
from map_reduce.dht.transport.protocol_version import PROTOCOL_NUMBER
from map_reduce.errors import ConfigError
from map_reduce.util.user_folders import ADDRESS_VARIABLE


def run_up_command(options: argparse.Namespace) -> int:
    """Set up a cluster over ssh, or update an existing one."""
    # This is imported lazily, because it needs an optional dependency that `down` does not.
    from map_reduce.cli.ssh_setup import up

    given = [*map(parse_host, options.names), *_read_hosts(options.hosts)]
    flags = options.python, options.init
    named = [host.with_flags(*flags).with_flags(host.python, host.init) for host in given]
    changes = {"protocol": PROTOCOL_NUMBER, "python_version": PYTHON, **_read_common_flags(options)}
    for name in ("port", "folder", "packages"):
        if (value := getattr(options, name)) is not None:
            changes[name] = value
    if options.requirements is not None:
        changes["requirements"] = options.requirements and os.path.abspath(options.requirements)
    with lock_deployment() as known, _explain_interruption():
        if not named:
            changes["hosts"] = tuple(host.with_flags(*flags) for host in known.hosts)
        deployment = apply_flags(known, changes, options.env)
        problems = up.start_cluster_nodes(deployment, named, options.wait, _show)
    if os.environ.get(ADDRESS_VARIABLE):
        _show(f"{ADDRESS_VARIABLE} is set and overrides which cluster scripts use; unset it")
    return _report(problems)


def run_down_command(options: argparse.Namespace) -> int:
    """Stop the cluster, or remove hosts from it."""
    names = [parse_host(text).name for text in options.names]
    with lock_deployment() as known, _explain_interruption():
        deployment = apply_flags(known, _read_common_flags(options), ())
        return _report(
            stop_cluster_nodes(
                deployment, names, options.wait, _show, delete_data=options.delete_data
            )
        )


@contextlib.contextmanager
def _explain_interruption() -> Iterator[None]:
    try:
        yield
    except KeyboardInterrupt:
        _report(
            ["interrupted, and some nodes may be stopped; run the same command again to resume"]
        )
        raise


def _read_hosts(path: Path | None) -> list[SshHost]:
    if path is None:
        return []
    try:
        hosts = parse_hosts_file(path.read_text(encoding="utf-8-sig", errors="replace"))
    except OSError as error:
        raise ConfigError(f"--hosts {path} cannot be read: {error.strerror}") from error
    if not hosts:
        raise ConfigError(f"--hosts {path} lists no hosts; write one per line")
    return hosts


def _read_common_flags(options: argparse.Namespace) -> dict[str, Any]:
    """Validate the flags that ``up`` and ``down`` share, and return the deployment's changes."""
    # The negated comparison also rejects NaN.
    if not options.wait >= 0:
        raise ConfigError(f"--wait must be at least 0 seconds, got {options.wait:g}")
    return read_ssh_flags(options)


def _show(line: str) -> None:
    print(line, flush=True)


def _report(problems: Sequence[str]) -> int:
    for problem in problems:
        print(f"map-reduce: {problem}", file=sys.stderr)
    return EXIT_FAILED if problems else 0
