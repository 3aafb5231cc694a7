"""Looks up the proxy and the credentials for a web server in the user's environment.

aiohttp's ``trust_env`` is not used. It fails if ``.netrc`` has an entry for a request with its own
``Authorization`` header, and it supports neither ``all_proxy`` nor ports and networks in
``no_proxy``.
"""

from __future__ import annotations

import functools
import ipaddress
import logging
import netrc
import os
import urllib.request

from map_reduce.system.files import changed_at_ns

log = logging.getLogger(__name__)


def find_proxy(scheme: str, host: str, port: int) -> str | None:
    """Return the proxy URL for a server, or None to connect directly."""
    proxies = urllib.request.getproxies()
    proxy = proxies.get(scheme) or proxies.get("all")
    if not proxy or urllib.request.proxy_bypass(f"{host}:{port}"):
        return None
    if any(_is_in_network(host, entry) for entry in proxies.get("no", "").split(",")):
        return None
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    # aiohttp does not support SOCKS proxies.
    return proxy if proxy.lower().startswith("http") else None


def _is_in_network(host: str, network: str) -> bool:
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(network.strip(), strict=False)
    except ValueError:
        # The host or the entry is a host name rather than an IP address.
        return False


def find_login(host: str) -> tuple[str, str] | None:
    """Return the user name and password for a host from ``.netrc``, or None.

    The ``default`` entry is ignored, because its password would be sent to any linked server.
    """
    path = os.path.expanduser(os.environ.get("NETRC") or "~/.netrc")
    try:
        status = os.stat(path)
        return _read_logins(path, changed_at_ns(status) or status.st_mtime_ns).get(host.lower())
    except OSError:
        # Most users have no .netrc file.
        return None


@functools.lru_cache(maxsize=1)
def _read_logins(path: str, changed_ns: int) -> dict[str, tuple[str, str]]:
    """Parse ``.netrc`` into credentials by host. ``changed_ns`` only serves as a cache key."""
    try:
        hosts = netrc.netrc(path).hosts
    except (netrc.NetrcParseError, UnicodeError, OSError) as error:
        # Do not log the parse error itself, because it can quote a password.
        reason = error.strerror if isinstance(error, OSError) else "it is not a valid .netrc file"
        log.warning("the logins in %s are not used: %s", path, reason)
        return {}
    return {
        host.lower(): (user, password or "")
        for host, (user, _, password) in hosts.items()
        if host != "default"
    }
