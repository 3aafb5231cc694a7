"""The command ``map-reduce use``, which selects this machine's default cluster."""

from __future__ import annotations

import argparse
import threading
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import NamedTuple

from map_reduce.cli.ssh_flags import read_ssh_flags
from map_reduce.cli.ssh_setup.hosts import parse_host
from map_reduce.client.cluster.ring_report import collect_ring_report
from map_reduce.dht.transport.credentials import Certificates, Credentials
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.errors import ClusterError, ConfigError, NoNodeError
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.discovery import ClusterFile, SshRoute, read_cluster_file, write_cluster_file
from map_reduce.server.tokens import credentials
from map_reduce.session.cluster import Session, connect
from map_reduce.session.tunnel import Tunnel
from map_reduce.util.plurals import format_count
from map_reduce.util.user_folders import cluster_file_path

COMPLETE_S_MAX = 90.0
RING_POLL_S = 0.2


class _Ring(NamedTuple):
    cluster_id: str
    members: Sequence[Member]


def choose_cluster(options: argparse.Namespace) -> int:
    """Write the cluster file, or remove it if ``--forget`` is given."""
    if options.forget:
        print(_remove_cluster_file(options.source))
    elif not options.addresses:
        raise ConfigError("specify the address of at least one node, or --forget")
    else:
        route = _read_route(options)
        certs = options.certs_folder
        print(_save_cluster(options.addresses, certs, route, options.nodes, options.source))
    return 0


def _read_route(options: argparse.Namespace) -> SshRoute | None:
    flags = read_ssh_flags(options)
    if not options.through:
        if flags:
            raise ConfigError("--ssh and --ssh-config are for a tunnel; add --through HOST")
        return None
    return SshRoute(
        tuple(parse_host(text).name for text in options.through), **flags, is_required=True
    )


def _save_cluster(
    addresses: Sequence[str],
    certs: Path | None,
    route: SshRoute | None,
    nodes: int | None,
    source: str,
) -> str:
    """Write the cluster file, and return a message for the user.

    If ``nodes`` is given, first wait until the ring is complete and has that many nodes.

    Raises:
        NoNodeError: no node responds.
        ClusterError: the ring is still incomplete after 90 s. The message says why.
        ConfigError: the certificates or an address cannot be used.
    """
    entries = [Address.parse(text) for text in addresses]
    identity = credentials(certs)
    if route is not None and not isinstance(identity, Certificates):
        raise ConfigError("--through needs a client's certificates; add --certs FOLDER")
    if nodes:
        query = partial(_query_ring, entries, identity, route, nodes)
        cluster_id, members = _await_ring(query)
    else:
        cluster_id, members = _query_ring(entries, identity, route, None, None)
    path = cluster_file_path()
    folder = "" if certs is None else str(certs.resolve())
    node_addresses = tuple(str(member.address) for member in members)
    content = ClusterFile(cluster_id, node_addresses, 0, "", folder, source, route)
    write_cluster_file(content, path)
    # slurm.sh parses "ring of N node", and users keep their own copies of that script.
    return (
        f"ServerInterface() now uses this ring of {format_count(len(members), 'node')} "
        f"(saved in {path})"
    )


def _await_ring(query: Callable[[float], _Ring]) -> _Ring:
    """Call ``query`` with the deadline repeatedly, until it returns a ring.

    Raises the same errors as :func:`_save_cluster`.
    """
    until_s = time.monotonic() + COMPLETE_S_MAX
    problem = ClusterError("its nodes did not respond in time")
    while time.monotonic() < until_s:
        try:
            return query(until_s)
        except ClusterError as error:
            if isinstance(error, NoNodeError) and error.ssh_problems and error.untrusted:
                raise
            # An error after the deadline only means that the attempt was aborted.
            if time.monotonic() < until_s:
                problem = error
        time.sleep(RING_POLL_S)
    if isinstance(problem, NoNodeError):
        raise problem
    raise ClusterError(f"the ring is not complete after {COMPLETE_S_MAX:g} s: {problem}")


def _query_ring(
    entries: Sequence[Address],
    identity: Credentials,
    route: SshRoute | None,
    nodes: int | None,
    until_s: float | None,
) -> _Ring:
    """Connect to the ring, and list its members once.

    At ``until_s`` the transport is closed, which makes all remaining requests fail immediately.
    """
    tunnel = None if route is None else Tunnel(route, entries)
    transport = PyroTransport(identity, dialer=tunnel)
    with ExitStack() as closers:
        closers.callback(transport.close)
        if until_s is not None:
            timer = threading.Timer(until_s - time.monotonic(), transport.close)
            timer.daemon = True
            timer.start()
            closers.callback(timer.join)
            closers.callback(timer.cancel)
        if tunnel is not None:
            tunnel.open()
        session = closers.enter_context(connect(entries, transport))
        return _Ring(session.cluster_id, _list_members(session, nodes))


def _list_members(session: Session, nodes: int | None) -> Sequence[Member]:
    """Return the ring's members.

    If ``nodes`` is given, every member is queried directly, because a single node's view of the
    ring can be out of date.

    Raises:
        ClusterError: the ring is incomplete, or does not have ``nodes`` nodes.
    """
    members = session.members()
    if nodes is None:
        return members
    report = collect_ring_report(session, [member.address for member in members])
    if (size := len(report.census.places)) != nodes:
        raise ClusterError(f"it has {size} of {nodes} nodes")
    if not report.whole:
        raise ClusterError("; ".join([*report.wrong, *report.flaws][:3]))
    return [place.member for place in report.census.places]


def _remove_cluster_file(source: str) -> str:
    """Remove the cluster file. If ``source`` is given, do so only if that source wrote the file."""
    path = cluster_file_path()
    content = read_cluster_file(path)
    if content is None or (source and content.source != source):
        return "no cluster was configured"
    path.unlink(missing_ok=True)
    return f"forgot cluster {content.cluster_id}"
