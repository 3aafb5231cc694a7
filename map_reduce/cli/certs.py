"""The command ``map-reduce certs``."""

from __future__ import annotations

import argparse
import ipaddress
import os
import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import Any

from map_reduce.errors import ConfigError
from map_reduce.util.arguments import StoreOnce

# ------------------------------------------------------------------ certificates


NODE_DAYS = 365

DUE_DAYS = 30
"""Days before its end when a certificate is due for renewal; nodes begin to warn later."""

NETWORK_HOSTS_MAX = 256
"""With this many addresses a certificate has about 4 kB, and each handshake sends it."""


def add_certs_command(commands: Any) -> None:
    """Add the command to the main parser's subparsers."""
    certs = commands.add_parser("certs", help="make and show certificates")
    actions = certs.add_subparsers(metavar="ACTION", required=True)

    init = actions.add_parser("init", help="make the authority of a cluster")
    init.set_defaults(command=_make_authority)

    issue = actions.add_parser("issue", help="make the certificates of a node or a client")
    issue.add_argument("name", nargs="?", metavar="NODE", help="name of the node")
    issue.add_argument(
        "--client",
        action=StoreOnce,
        metavar="NAME",
        help="make the certificates of a client instead",
    )
    issue.add_argument(
        "--host", action="append", default=[], help="address or name of the node; can be repeated"
    )
    issue.add_argument(
        "--network",
        action="append",
        default=[],
        metavar="A.B.C.D/N",
        help=f"all addresses of a network (at most {NETWORK_HOSTS_MAX})",
    )
    issue.add_argument("--renew", action="store_true", help="replace the existing ones")
    issue.set_defaults(command=_issue_certs)

    renew = actions.add_parser(
        "renew", help="renew all certificates that expire soon or have expired"
    )
    renew.add_argument(
        "--within",
        type=float,
        default=DUE_DAYS,
        metavar="DAYS",
        help=f"renew all that expire within this number of days (default {DUE_DAYS})",
    )
    renew.set_defaults(command=_renew_certs)
    for action in (issue, renew):
        action.add_argument(
            "--days",
            type=int,
            default=NODE_DAYS,
            help=f"days that the certificates are valid (default {NODE_DAYS})",
        )

    roll = actions.add_parser("roll-over", help="replace the authority in two steps")
    roll.add_argument("--finish", action="store_true", help="stop trusting the old authority")
    roll.set_defaults(command=_roll_certs_over)

    show = actions.add_parser(
        "show", help="show the certificates in a folder, and when they expire"
    )
    show.set_defaults(command=_show_certs)

    for action in (init, issue, renew, roll, show):
        action.add_argument(
            "--folder",
            type=Path,
            help="folder for certificates (default: map-reduce/certs in the configuration folder)",
        )


def _certs_folder(options: argparse.Namespace) -> Path:
    given: Path | None = options.folder
    config = os.environ.get("XDG_CONFIG_HOME") or Path.home() / ".config"
    return given or Path(config) / "map-reduce" / "certs"


def _make_authority(options: argparse.Namespace) -> int:
    from map_reduce.transport.authority import AUTHORITY_KEY_NAME, make_authority

    folder = _certs_folder(options)
    make_authority(folder)
    print(
        f"created an authority in {folder}; everyone who can read {AUTHORITY_KEY_NAME} there can "
        "add nodes"
    )
    print("next, for each node: map-reduce certs issue NODE --host ADDRESS")
    return 0


def _issue_certs(options: argparse.Namespace) -> int:
    from map_reduce.transport.authority import issue_to
    from map_reduce.transport.roles import Role

    if bool(options.name) == bool(options.client):
        raise ConfigError("name either a NODE, or a client with --client NAME")
    if options.days < 1:
        raise ConfigError(f"--days is {options.days}; it must be at least 1")
    role = Role.CLIENT if options.client else Role.NODE
    hosts = [*options.host, *hosts_of(options.network)]
    if role is Role.CLIENT and hosts:
        raise ConfigError("--host and --network are for nodes; a client has no address")
    target = issue_to(
        _certs_folder(options),
        options.client or options.name,
        role,
        hosts,
        options.days,
        renew=options.renew,
    )
    print(
        f"copy {target} to the machine that uses it, and name the folder there with "
        "MR_CERTS_FOLDER or --certs"
    )
    return 0


def _renew_certs(options: argparse.Namespace) -> int:
    from map_reduce.transport.authority import renew_due

    if options.days < 1:
        raise ConfigError(f"--days is {options.days}; it must be at least 1")
    for target in renew_due(_certs_folder(options), options.within, options.days):
        print(f"renewed; copy it to the machine that uses it: {target}")
    return 0


def hosts_of(networks: Sequence[str]) -> list[str]:
    """Return all addresses of some networks. Raises ConfigError if one is invalid, or they are too
    many."""
    found: list[str] = []
    for text in networks:
        try:
            network = ipaddress.ip_network(text)
        except ValueError as error:
            raise ConfigError(f"--network {text} is not a network: {error}") from error
        if len(found) + network.num_addresses > NETWORK_HOSTS_MAX:
            raise ConfigError(
                f"--network {text}: a certificate names at most {NETWORK_HOSTS_MAX} addresses, "
                "because it is sent at every handshake; use a smaller network, or issue a "
                "certificate for each node"
            )
        found += map(str, network.hosts())
    return found


def _roll_certs_over(options: argparse.Namespace) -> int:
    from map_reduce.transport.authority import finish_roll_over, not_renewed, roll_over

    folder = _certs_folder(options)
    told = finish_roll_over(folder) if options.finish else roll_over(folder)
    if options.finish:
        print("only the new authority is trusted; copy authorities.pem to every machine:")
    else:
        print("both authorities are trusted. Copy authorities.pem to every machine; then renew")
        print("and copy every certificate (map-reduce certs issue NAME --renew); finally run")
        print("map-reduce certs roll-over --finish:")
    for member in told:
        print(f"  {member}")
    if options.finish and (late := not_renewed(folder)):
        print("these have certificates of the old authority, which no machine accepts any longer.")
        print("Renew them, and copy them again:")
        where = shlex.quote(str(folder))
        for member in late:
            print(f"  map-reduce certs issue {member.name} --renew --folder {where}")
    return 0


def _show_certs(options: argparse.Namespace) -> int:
    from map_reduce.transport.credentials import describe

    named = os.environ.get("MR_CERTS_FOLDER")
    folder = options.folder or (Path(named) if named else _certs_folder(options))
    print(describe(folder))
    return 0
