"""The command ``map-reduce certs``."""

from __future__ import annotations

import argparse
import ipaddress
import os
import shlex
from collections.abc import Sequence
from pathlib import Path

from map_reduce.cli.flags import NETWORK_HOSTS_MAX
from map_reduce.dht.transport.credentials import describe
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError


def init_authority(options: argparse.Namespace) -> int:
    """Create a cluster's certificate authority."""
    # This is imported lazily, because it needs an optional dependency that `show` does not.
    from map_reduce.dht.transport import authority

    folder = _certs_folder(options)
    authority.create_authority(folder)
    print(
        f"created a certificate authority in {folder}; everyone who can read "
        f"{authority.AUTHORITY_KEY_NAME} there can add nodes"
    )
    print("next, for each node: map-reduce certs issue NODE --host ADDRESS")
    return 0


def issue_certs(options: argparse.Namespace) -> int:
    """Issue certificates for a node or a client."""
    from map_reduce.dht.transport import authority

    if bool(options.name) == bool(options.client):
        raise ConfigError("specify either NODE or --client NAME")
    if options.days < 1:
        raise ConfigError(f"--days must be at least 1, got {options.days}")
    role = Role.CLIENT if options.client else Role.NODE
    hosts = [*options.host, *_expand_networks(options.network)]
    if role is Role.CLIENT and hosts:
        raise ConfigError("--host and --network are for nodes; a client has no address")
    target = authority.issue_certificate(
        _certs_folder(options),
        options.client or options.name,
        role,
        hosts,
        options.days,
        renew=options.renew,
    )
    print(
        f"copy {target} to the machine that uses it, and specify its path there with "
        "MR_CERTS_FOLDER or --certs"
    )
    return 0


def renew_certs(options: argparse.Namespace) -> int:
    """Renew the certificates that expire soon or have expired."""
    from map_reduce.dht.transport import authority

    if options.days < 1:
        raise ConfigError(f"--days must be at least 1, got {options.days}")
    for target in authority.renew_expiring(_certs_folder(options), options.within, options.days):
        print(f"renewed; copy it to the machine that uses it: {target}")
    return 0


def roll_over_authority(options: argparse.Namespace) -> int:
    """Start or finish replacing the certificate authority."""
    from map_reduce.dht.transport import authority

    folder = _certs_folder(options)
    folders = authority.finish_roll_over(folder) if options.finish else authority.roll_over(folder)
    if options.finish:
        print("only the new authority is trusted; copy authorities.pem to every machine:")
    else:
        print("both authorities are trusted. Copy authorities.pem to every machine; then renew")
        print("and copy every certificate (map-reduce certs issue NAME --renew); finally run")
        print("map-reduce certs roll-over --finish:")
    for member in folders:
        print(f"  {member}")
    if options.finish and (outdated := authority.find_outdated_folders(folder)):
        print("these have certificates from the old authority, which no machine accepts any more.")
        print("Renew them, and copy them again:")
        where = shlex.quote(str(folder))
        for member in outdated:
            print(f"  map-reduce certs issue {member.name} --renew --folder {where}")
    return 0


def show_certs(options: argparse.Namespace) -> int:
    """Print the certificates in a folder, with their expiry dates."""
    from_environment = os.environ.get("MR_CERTS_FOLDER")
    folder = options.folder or (
        Path(from_environment) if from_environment else _certs_folder(options)
    )
    print(describe(folder))
    return 0


def _certs_folder(options: argparse.Namespace) -> Path:
    chosen: Path | None = options.folder
    config = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return chosen or Path(config) / "map-reduce" / "certs"


def _expand_networks(networks: Sequence[str]) -> list[str]:
    """Return the host addresses in the given networks.

    Raises:
        ConfigError: a network is invalid, or there are too many addresses.
    """
    hosts: list[str] = []
    for text in networks:
        try:
            network = ipaddress.ip_network(text)
        except ValueError as error:
            raise ConfigError(f"--network {text} is not a network: {error}") from error
        if len(hosts) + network.num_addresses > NETWORK_HOSTS_MAX:
            raise ConfigError(
                f"--network {text}: a certificate can list at most {NETWORK_HOSTS_MAX} addresses, "
                "because it is sent at every handshake; use a smaller network, or issue a "
                "certificate for each node"
            )
        hosts += map(str, network.hosts())
    return hosts
