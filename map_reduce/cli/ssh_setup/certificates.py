"""Issues and renews the cluster's certificates. The authority's key never leaves this machine."""

from __future__ import annotations

import getpass
import os
import re
from collections.abc import Callable, Iterable, Mapping
from pathlib import Path

from map_reduce.cli.ssh_setup.hosts import HostError, SshHost
from map_reduce.cli.ssh_setup.state import NODE_PREFIX, certs_folder, node_certs_folder
from map_reduce.dht.transport import authority
from map_reduce.dht.transport.certificates import now, parse_certificate_holder
from map_reduce.dht.transport.credentials import CERTIFICATE_NAME, format_utc
from map_reduce.dht.transport.roles import Role

VALID_DAYS = 365
RENEW_WITHIN_DAYS = 30


def issue_certificates(hosts: Iterable[SshHost], show: Callable[[str], None]) -> Path:
    """Issue missing certificates, renew expiring ones, and return the user's certificate folder."""
    folder = certs_folder()
    if not (folder / authority.AUTHORITY_KEY_NAME).exists():
        authority.create_authority(folder)
    client = folder / _user_name()
    if not client.exists():
        authority.issue_certificate(folder, client.name, Role.CLIENT, (), VALID_DAYS)
    for host in hosts:
        if not (node := node_certs_folder(host)).exists():
            authority.issue_certificate(folder, node.name, Role.NODE, [host.address], VALID_DAYS)
    for renewed in authority.renew_expiring(folder, RENEW_WITHIN_DAYS, VALID_DAYS):
        if renewed != client and not renewed.name.startswith(NODE_PREFIX):
            show(f"the certificate of {renewed.name} was renewed; give {renewed} to its holder")
    return client


def check_host_clock(files: Mapping[str, str], clock_s: float) -> None:
    """Raise HostError if a host's certificate is not valid at the time on the host's clock.

    The certificate is valid on this machine, so one of the two clocks is wrong.
    """
    if CERTIFICATE_NAME not in files:
        return
    holder = parse_certificate_holder(files[CERTIFICATE_NAME].encode())
    if not holder.start.timestamp() <= clock_s <= holder.end.timestamp():
        raise HostError(
            f"would reject its certificate, because its clock shows {format_utc(clock_s)}, and the "
            f"clock of this machine, which makes the certificates, shows "
            f"{format_utc(now().timestamp())}; correct the wrong clock, and run map-reduce up "
            "again, which renews the certificates"
        )


def _user_name() -> str:
    """Return the user's login name, sanitized for use in a certificate."""
    try:
        name = getpass.getuser()
    except (KeyError, OSError):
        # The user might have no name, for example in a container.
        name = ""
    return re.sub(r"[^A-Za-z0-9._-]", "-", name).lstrip("._-")[:63] or f"user-{os.getuid()}"
