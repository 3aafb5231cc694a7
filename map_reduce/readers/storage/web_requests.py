"""Sends an HTTP request and follows its redirects.

Signed URLs must be sent verbatim, because the signature covers their exact text. aiohttp would
normalize their percent-escapes. For redirects, it either normalizes the escapes too, or leaves even
spaces unescaped, so this module follows redirects itself.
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


class WebResponse(NamedTuple):
    """An open aiohttp response, and its final URL if the request was redirected."""

    response: Any
    redirect: str


async def send_request(files: Any, address: str, headers: dict[str, str]) -> WebResponse:
    """Send a GET request with an fsspec file system's options. Propagates aiohttp's errors."""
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
            return WebResponse(response, str(response.url) if history else "")
        response.release()
        history.append(response)
        if len(history) >= redirects_max:
            raise aiohttp.TooManyRedirects(history[0].request_info, tuple(history))
        address = with_credentials(urljoin(address, location), address)
        options.pop("params", None)
        if _exact_url(address).origin() != url.origin():
            options = _without_secrets(options)


def with_credentials(link: str, address: str) -> str:
    """Copy the user name and password from the URL ``address`` to a link on the same server.

    The credentials are not copied if the link would downgrade HTTPS to HTTP.
    """
    url = urlsplit(link)
    own = urlsplit(address)
    credentials, at, _ = own.netloc.rpartition("@")
    if (
        "@" in url.netloc
        or host_and_port(url) != host_and_port(own)
        or url.scheme not in (own.scheme, "https")
    ):
        return link
    return url._replace(netloc=f"{credentials}{at}{url.netloc}").geturl()


def host_and_port(url: SplitResult) -> tuple[str | None, int | None]:
    """Return a URL's host and port. The default HTTP and HTTPS ports are both returned as None."""
    return url.hostname, None if url.port in (80, 443) else url.port


def _exact_url(address: str) -> Any:
    """Build a URL that escapes only illegal characters, such as spaces, and resolves ``..``."""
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
    """Add the environment's proxy and credentials for a URL, unless the user has passed any."""
    if "trust_env" in session_options:
        return options
    headers = dict(options["headers"])
    has_login = url.user or url.password or "authorization" in map(str.lower, headers)
    if not has_login and (login := find_login(url.host)):
        headers["Authorization"] = f"Basic {base64.b64encode(':'.join(login).encode()).decode()}"
    proxy = session_options.get("proxy") or find_proxy(url.scheme, url.host, url.port)
    return {"proxy": proxy, **options, "headers": headers}


def _without_secrets(options: dict[str, Any]) -> dict[str, Any]:
    """Remove credentials and cookies from request options, for a redirect to another origin."""
    headers = options["headers"]
    public = {name: headers[name] for name in headers if name.lower() not in _SECRET_HEADERS}
    return {**options, "headers": public, "cookies": None}
