"""The command ``map-reduce use``, which chooses the cluster of this machine."""

from __future__ import annotations

import argparse
import time
from collections.abc import Sequence
from pathlib import Path

from map_reduce.cli.ssh_flags import read_ssh_flags
from map_reduce.client.cluster.ring_report import collect_ring_report
from map_reduce.errors import ClusterError, ConfigError, NoNodeError
from map_reduce.messages.identifiers import Address, Member
from map_reduce.server.discovery import ClusterFile, SshRoute, read_cluster_file, write_cluster_file
from map_reduce.server.tokens import credentials
from map_reduce.session.cluster import Session, connect
from map_reduce.session.tunnel import Tunnel
from map_reduce.ssh_setup.hosts import parse_host
from map_reduce.transport.credentials import Certificates
from map_reduce.transport.pyro import PyroTransport
from map_reduce.util.user_folders import cluster_file_path

COMPLETE_S_MAX = 90.0
RING_POLL_S = 0.2


def choose_cluster(options: argparse.Namespace) -> int:
    """Write the cluster file, or with ``--forget`` remove it."""
    if options.forget:
        print(_forget(options.source))
    elif not options.addresses:
        raise ConfigError("name the addresses of some nodes, or --forget")
    else:
        route, certs = _read_route(options), options.certs_folder
        print(_remember(options.addresses, certs, route, options.nodes, options.source))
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


def _remember(
    addresses: Sequence[str],
    certs: Path | None,
    route: SshRoute | None,
    nodes: int | None,
    source: str,
) -> str:
    """Write the cluster file. With ``nodes``, first wait until the ring is whole and has that size.

    Raises:
        NoNodeError: no node answers.
        ClusterError: the ring is not whole after 90 s; the message says why.
        ConfigError: the certificates or an address cannot be used.
    """
    entries = [Address.parse(text) for text in addresses]
    identity = credentials(certs)
    if route is not None and not isinstance(identity, Certificates):
        raise ConfigError("--through needs a client's certificates; add --certs FOLDER")
    until_s = time.monotonic() + (COMPLETE_S_MAX if nodes else 0.0)
    while True:
        tunnel = None if route is None else Tunnel(route, entries)
        transport = PyroTransport(identity, dialer=tunnel)
        try:
            if tunnel is not None:
                tunnel.open()
            session = connect(entries, transport)
        except NoNodeError as error:
            transport.close()
            if time.monotonic() >= until_s or (error.ssh_problems and error.untrusted):
                raise
            missing = str(error)
        else:
            try:
                members, missing = _inspect_ring(session, nodes)
            except ClusterError as error:
                missing = str(error)
            finally:
                session.close()
            if not missing:
                break
        if time.monotonic() >= until_s:
            raise ClusterError(f"the ring is not complete after {COMPLETE_S_MAX:g} s: {missing}")
        time.sleep(RING_POLL_S)
    path = cluster_file_path()
    folder = "" if certs is None else str(certs.resolve())
    node_addresses = tuple(str(member.address) for member in members)
    content = ClusterFile(session.cluster_id, node_addresses, 0, "", folder, source, route)
    write_cluster_file(content, path)
    return f"ServerInterface() finds the ring of {len(members)} nodes through {path}"


def _inspect_ring(session: Session, nodes: int | None) -> tuple[Sequence[Member], str]:
    """Return the ring's members, and what is missing until it is whole and has ``nodes`` nodes.

    With ``nodes``, each member of the result has answered itself: what a single node knows of the
    ring can be older.
    """
    members = session.members()
    if nodes is None:
        return members, ""
    report = collect_ring_report(session, [member.address for member in members])
    if (size := len(report.census.places)) != nodes:
        return members, f"it has {size} of {nodes} nodes"
    return [place.member for place in report.census.places], "; ".join(
        [*report.wrong, *report.flaws][:3]
    )


def _forget(source: str) -> str:
    """Remove the cluster file; with a ``source``, only if that source wrote it."""
    path = cluster_file_path()
    content = read_cluster_file(path)
    if content is None or (source and content.source != source):
        return "no cluster was known"
    path.unlink(missing_ok=True)
    return f"forgot cluster {content.cluster_id}"
