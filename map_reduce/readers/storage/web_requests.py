"""Sends one request to a web server, and follows its redirects.

Signatures cover the text of an address, so it is sent as it is. aiohttp would change its escapes,
and either changes those of a redirect too or sends even its spaces; so redirects are followed here.
"""

from __future__ import annotations

import base64
import re
from typing import Any, NamedTuple
from urllib.parse import SplitResult, quote, urljoin, urlsplit

from map_reduce.readers.storage.web_environment import find_login, find_proxy
from map_reduce.util.redaction import WEB_SCHEMES

REDIRECTS_MAX = 10

_REDIRECT_STATUSES = (301, 302, 303, 307, 308)
_SECRET_HEADERS = ("authorization", "cookie", "proxy-authorization")
_UNSENDABLE = re.compile(r"[^!-~]+|%(?![0-9A-Fa-f]{2})")


class WebAnswer(NamedTuple):
    """An open response of aiohttp, and where it is from if the request was redirected."""

    response: Any
    redirect: str


async def send_request(files: Any, address: str, headers: dict[str, str]) -> WebAnswer:
    """Send a GET request with the options of a file system of fsspec. Raises as aiohttp does."""
    import aiohttp

    session = await files.set_session()
    options = {**files.kwargs, "headers": {**files.kwargs.get("headers", {}), **headers}}
    follows = options.pop("allow_redirects", True)
    redirects_max = options.pop("max_redirects", REDIRECTS_MAX)
    history: list[Any] = []
    while True:
        url = _exact_url(address)
        response = await session.get(
            url, allow_redirects=False, **_with_environment(options, url, files.client_kwargs)
        )
        location = response.headers.get("Location")
        if not (follows and location and response.status in _REDIRECT_STATUSES):
            return WebAnswer(response, str(response.url) if history else "")
        response.release()
        history.append(response)
        if len(history) >= redirects_max:
            raise aiohttp.TooManyRedirects(history[0].request_info, tuple(history))
        address = with_credentials(urljoin(address, location), address)
        options.pop("params", None)
        if _exact_url(address).origin() != url.origin():
            options = _without_secrets(options)


def with_credentials(link: str, address: str) -> str:
    """Give a link the user and password of an address on the same server, if the link is
    encrypted at least as well."""
    url = urlsplit(link)
    own = urlsplit(address)
    credentials, at, _ = own.netloc.rpartition("@")
    if (
        "@" in url.netloc
        or server_of(url) != server_of(own)
        or url.scheme not in (own.scheme, "https")
    ):
        return link
    return url._replace(netloc=f"{credentials}{at}{url.netloc}").geturl()


def server_of(url: SplitResult) -> tuple[str | None, int | None]:
    """Return the host and the port, which is the same for http and https by default."""
    return url.hostname, None if url.port in (80, 443) else url.port


def _exact_url(address: str) -> Any:
    """Escape only what a request cannot contain, such as spaces, and resolve ``..``."""
    from yarl import URL

    scheme, server, path, query, _ = urlsplit(address)
    if scheme not in WEB_SCHEMES:
        raise ValueError(f"it redirects to an address that begins with {scheme}:")
    origin = str(URL(f"{scheme}://{server}")).rstrip("/")
    if {".", ".."} & set(path.split("/")):
        path = urlsplit(urljoin(origin, f"/.{path}")).path
    target = _UNSENDABLE.sub(
        lambda match: quote(match[0], errors="surrogateescape"),
        f"{path}?{query}" if query else path,
    )
    return URL(origin + target, encoded=True)


def _with_environment(
    options: dict[str, Any], url: Any, session_options: dict[str, Any]
) -> dict[str, Any]:
    """Add the proxy and the login for this address, unless the user has passed others."""
    if "trust_env" in session_options:
        return options
    headers = dict(options["headers"])
    has_login = url.user or url.password or "authorization" in map(str.lower, headers)
    if not has_login and (login := find_login(url.host)):
        headers["Authorization"] = f"Basic {base64.b64encode(':'.join(login).encode()).decode()}"
    proxy = session_options.get("proxy") or find_proxy(url.scheme, url.host, url.port)
    return {"proxy": proxy, **options, "headers": headers}


def _without_secrets(options: dict[str, Any]) -> dict[str, Any]:
    """Return the options for another server than the one that the user has named."""
    headers = options["headers"]
    public = {name: headers[name] for name in headers if name.lower() not in _SECRET_HEADERS}
    return {**options, "headers": public, "cookies": None}
