"""Finds the proxy and the login that the user's environment has for a web server.

The ``trust_env`` of aiohttp is not used: it fails if ``.netrc`` has a login for a request with its
own ``Authorization``, and it knows neither ``all_proxy`` nor ports and networks in ``no_proxy``.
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
    """Return the address of the proxy for a server; None if it is reached directly."""
    proxies = urllib.request.getproxies()
    proxy = proxies.get(scheme) or proxies.get("all")
    if not proxy or urllib.request.proxy_bypass(f"{host}:{port}"):
        return None
    if any(_is_in_network(host, entry) for entry in proxies.get("no", "").split(",")):
        return None
    proxy = proxy if "://" in proxy else f"http://{proxy}"
    return proxy if proxy.lower().startswith("http") else None  # aiohttp cannot use SOCKS


def _is_in_network(host: str, network: str) -> bool:
    try:
        return ipaddress.ip_address(host) in ipaddress.ip_network(network.strip(), strict=False)
    except ValueError:  # one of them is a name
        return False


def find_login(host: str) -> tuple[str, str] | None:
    """Return the user and the password that ``.netrc`` has for this host.

    Its ``default`` is not used, because any server that a link leads to would get that password.
    """
    path = os.path.expanduser(os.environ.get("NETRC") or "~/.netrc")
    try:
        status = os.stat(path)
        return _read_logins(path, changed_at_ns(status) or status.st_mtime_ns).get(host.lower())
    except OSError:  # most users have no such file
        return None


@functools.lru_cache(maxsize=1)
def _read_logins(path: str, changed_ns: int) -> dict[str, tuple[str, str]]:
    """Return the logins by host. ``changed_ns`` is only a key of the cache."""
    try:
        hosts = netrc.netrc(path).hosts
    except (netrc.NetrcParseError, UnicodeError, OSError) as error:
        reason = error.strerror if isinstance(error, OSError) else "it is not a valid .netrc file"
        log.warning("the logins in %s are not used: %s", path, reason)  # errors quote passwords
        return {}
    return {
        host.lower(): (user, password or "")
        for host, (user, _, password) in hosts.items()
        if host != "default"
    }
