"""The HTTP store's handling of scripted responses. No request leaves the process."""

import gzip
import os
import urllib.request
from types import SimpleNamespace
from unittest.mock import Mock

import aiohttp
import pytest
from direct_reading import NO_WARNINGS, chunked, raises
from fake_stores import failure, make_store, run
from msgspec.structs import replace

from map_reduce.errors import CredentialsError, InputChangedError, InputMissingError
from map_reduce.messages.splits import FileText, TextFormat
from map_reduce.readers.storage import timeouts, web_environment, web_store
from map_reduce.readers.storage.file_status import StoredFile, version_checksum
from map_reduce.readers.storage.web_environment import find_login, find_proxy
from map_reduce.readers.storage.web_requests import send_request, with_credentials
from map_reduce.readers.storage.web_store import WebPage, WebStore

pytestmark = NO_WARNINGS

URL = "https://a.invalid/f"
OTHER = "https://b.invalid/g"
DATE = "Thu, 01 Jan 1970 00:00:05 GMT"
SPLIT = FileText(URL, 0, 9, 0, 9, 5 * 10**9, TextFormat(), version_checksum({"ETag": "v"}))


@pytest.fixture(autouse=True)
def environment(monkeypatch):
    """Disable retries, and take proxies only from the variables that a test sets."""
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", ())
    monkeypatch.setattr(urllib.request, "getproxies", urllib.request.getproxies_environment)
    monkeypatch.setattr(urllib.request, "proxy_bypass", urllib.request.proxy_bypass_environment)
    for name in [name for name in os.environ if name.lower().endswith("_proxy")]:
        monkeypatch.delenv(name)


class Response:
    charset = request_info = None
    is_closed = False

    def __init__(self, status=200, body=b"", **headers):
        self.status = status
        self.body = body
        self.headers = {name.replace("_", "-"): value for name, value in headers.items()}
        self.content_type = self.headers.get("Content-Type", "")
        self.content = self
        self.links = {}

    def raise_for_status(self):
        if self.status >= 400:
            raise failure(status=self.status)

    def close(self):
        self.is_closed = True

    release = close

    async def read(self):
        return self.body

    async def iter_any(self):
        for chunk, _ in chunked(self.body, 2):
            yield chunk

    async def __aenter__(self):
        return self

    async def __aexit__(self, *error):
        return None


def serve(*responses, address=URL, session_options=None, **options):
    """Return a store that receives these responses, and records its requests in ``sent``."""
    remaining = iter(responses)
    session_options = session_options or {}

    async def get(url, **request):
        store.sent.append({"url": str(url), **request})
        response = next(remaining)
        response.url = url
        return response

    async def set_session():
        return SimpleNamespace(get=get, auto_decompress=session_options.get("auto_decompress"))

    store = make_store(
        address,
        WebStore,
        set_session=set_session,
        kwargs=options,
        client_kwargs=session_options,
        async_impl=True,
    )
    store.sent = []
    return store


def part(start, body, tag="v", size=9, date=DATE, **headers):
    return Response(
        206,
        body,
        Content_Range=f"bytes {start}-{start + len(body) - 1}/{size}",
        ETag=tag,
        Last_Modified=date,
        **headers,
    )


def test_metadata_comes_from_a_one_byte_request():
    for responses, expected in [
        (
            [Response(302, Location=OTHER), part(0, b"a", Content_Encoding="gzip")],
            StoredFile(
                URL,
                9,
                SPLIT.ending,
                encodings=("gzip",),
                redirect=OTHER,
                version="v",
                modified_ns=5 * 10**9,
            ),
        ),
        ([Response(404)], None),
        ([Response(Content_Length="7")], StoredFile(URL, 7, 0, False)),
        ([Response()], StoredFile(URL, None, 0, False)),
        (
            [Response(206, Content_Length="1", Content_Range="bytes 0-0/*")],
            StoredFile(URL, None, 0, False),
        ),
        ([Response(206, Content_Range="bytes 0-0/0")], StoredFile(URL, 0, 0)),
        (
            [Response(416, Content_Range="bytes */0", Content_Encoding="gzip")],
            StoredFile(URL, 0, 0),
        ),
        ([Response(416), Response(Content_Length="7")], StoredFile(URL, 7, 0, False)),
        (
            [Response(416, Content_Range="bytes */7"), Response(Content_Length="7")],
            StoredFile(URL, 7, 0, False),
        ),
    ]:
        store = serve(*responses)
        assert store.stat() == expected
        assert store.sent[0]["headers"] == {"Range": "bytes=0-0"}
    assert store.sent[1]["headers"] == {}
    assert all(response.is_closed for response in responses)
    assert not store.retries_itself
    for year in ("1969", "9999"):
        assert serve(part(0, b"a", date=DATE.replace("1970", year))).stat().modified_ns == 0


def test_denial_of_a_found_file_means_expired_access():
    for status in (400, 401, 403):
        store = serve(Response(status))
        store.was_found = True
        with pytest.raises(CredentialsError):
            store.stat()


def test_partial_ranges_are_completed_and_trimmed():
    store = serve(part(2, b"a"), part(3, b"bc"), part(5, b"defg"))
    assert store.range(2, 6, SPLIT).wait() == b"abcd"
    assert [one["headers"] for one in store.sent] == [
        {"Range": f"bytes={start}-5"} for start in (2, 3, 5)
    ]


def test_wrong_range_response_is_rejected():
    for response, kind, message in [
        (part(1, b"a"), ConnectionError, "starting at 2"),
        (part(2, b""), ConnectionError, "sent nothing"),
        (Response(202), ConnectionError, "202"),
        (Response(300), ConnectionError, "300"),
        (Response(Content_Length="9", ETag="v"), ConnectionError, "no longer sends parts"),
        (part(2, b"a", size=10), InputChangedError, "had 9 bytes and now has 10"),
        (Response(416, Content_Range="bytes */2"), InputChangedError, "now has 2"),
    ]:
        with raises(message, kind=kind):
            serve(response).range(2, 3, SPLIT).wait()


def test_other_etag_is_retried_on_new_connections(monkeypatch):
    monkeypatch.setattr(web_store, "TRIES_PER_MIRROR", 2)
    monkeypatch.setattr(web_store, "MIRRORS_MAX", 2)

    def mirrors(tags, date=DATE):
        return serve(*(part(0, tag.encode(), tag, date=date) for tag in tags))

    for tags in ("aav", "ababv", "abc"):
        store = mirrors(tags)
        assert store.range(0, 1, SPLIT).wait() == tags[-1].encode()
        assert [one["headers"].get("Connection") for one in store.sent] == [None] + ["close"] * (
            len(tags) - 1
        )
    for store, split, message in [
        (mirrors("aaav"), SPLIT, "another ETag"),
        (mirrors("abcv", ""), SPLIT, "rewritten"),
        (mirrors("abcv", ""), replace(SPLIT, file_mtime_ns=0), "rewritten"),
    ]:
        with raises(message, kind=InputChangedError):
            store.range(0, 1, split).wait()


def test_download_needs_the_whole_file(tmp_path):
    path = tmp_path / "f"
    path.write_bytes(b"earlier try")
    for decodes, encodings in [(False, ("gzip",)), (True, ())]:
        store = serve(
            part(0, b"abc", size=3, Content_Encoding="gzip"),
            session_options={"auto_decompress": decodes},
        )
        assert store.download(path) == encodings
        assert path.read_bytes() == b"abc"
    for response in (part(0, b"ab", size=3), part(1, b"bc", size=3), Response(206), Response(416)):
        with raises("cannot read"):
            serve(response).download(path)


def test_page_is_decoded_and_has_a_base_address():
    page = Response(200, gzip.compress(b"\xe9"), Content_Type="text/html", Content_Encoding="gzip")
    page.links = {"next": {"url": "more"}}
    for charset, text in [("latin-1", "é"), ("unknown", "\ufffd"), (None, "\ufffd")]:
        page.charset = charset
        assert serve(page).page(URL, "base") == WebPage("base", text, "more")
    assert serve(Response(301, Location=OTHER), Response(200, b"a")).page(URL, "base") == WebPage(
        OTHER, "a"
    )
    for response in (Response(500), Response(200, b"a", Content_Type="text/csv")):
        assert serve(response).try_page(OTHER) == WebPage(OTHER)
    with raises(OTHER, kind=InputMissingError):
        serve(Response(404)).page(OTHER)
    assert [serve(address=URL + end).is_pattern() for end in ("/*", "?a=*", "[1]")] == [
        True,
        False,
        False,
    ]


def test_secrets_follow_redirects_only_within_their_origin():
    headers = {"Authorization": "a", "COOKIE": "b", "Proxy-Authorization": "c", "Accept": "d"}
    for status, target in zip(
        [301, 302, 303, 307, 308],
        [OTHER, OTHER, OTHER, "http://a.invalid/f", "https://a.invalid:1/f"],
        strict=True,
    ):
        responses = [Response(status, Location=link) for link in ("h", target, "/z")]
        store = serve(
            *responses, Response(Location="ignored"), headers=headers, cookies="c", params="p"
        )
        assert run(send_request(store.files, URL, {"Accept": "e"})).redirect == target[:-1] + "z"
        own = headers | {"Accept": "e"}
        assert [(one["headers"], one["cookies"], one.get("params")) for one in store.sent] == [
            (own, "c", "p"),
            (own, "c", None),
            *[({"Accept": "e"}, None, None)] * 2,
        ]
        assert all(response.is_closed for response in responses)
        assert not any(one["allow_redirects"] for one in store.sent)


def test_redirects_are_limited():
    loop = Response(302, Location=URL)
    for store in (serve(loop, allow_redirects=False), serve(Response(302))):
        assert run(send_request(store.files, URL, {})).response.status == 302
    store = serve(*[loop] * 9, max_redirects=3)
    with pytest.raises(aiohttp.TooManyRedirects):
        run(send_request(store.files, URL, {}))
    assert len(store.sent) == 3
    with raises("begins with ftp:"):
        serve(Response(302, Location="ftp://a.invalid/f")).stat()


def test_url_is_sent_verbatim_except_for_illegal_characters():
    for given, sent in {
        "/%7e%2f?a=%3a+#x": "/%7e%2f?a=%3a+",
        "/é 5%?a b": "/%C3%A9%205%25?a%20b",
        "/a/../b": "/b",
        "/./b": "/b",
    }.items():
        store = serve(Response(), address=URL + given)
        store.stat()
        assert store.sent[0]["url"] == URL + sent


def test_login_in_url_is_copied_only_to_same_server():
    assert with_credentials("https://h:443/g", "http://u@x@h:80/f") == "https://u@x@h:443/g"
    assert with_credentials("http://h/g", "http://u@h/f") == "http://u@h/g"
    for link in ("http://h/g", "https://h:1/g", "https://i/g", "https://v@h/g"):
        assert with_credentials(link, "https://u@h/f") == link
    store = serve(Response(302, Location=URL), Response(), address="https://u@a.invalid/e")
    assert store.stat().redirect == "https://u@a.invalid/f"


@pytest.fixture
def logins(tmp_path, monkeypatch):
    path = tmp_path / "netrc"
    path.write_text("machine A.invalid login u password p\ndefault login d password d\n")
    monkeypatch.setenv("NETRC", str(path))
    return path


def test_netrc_is_reloaded_when_it_changes(logins, monkeypatch, caplog):
    assert find_login("a.INVALID") == ("u", "p")
    assert find_login("default") is find_login("b.invalid") is None
    for changed, modified, word in [(1, 1, "q"), (2, 1, "r"), (0, 1, "s"), (0, 2, "t")]:
        monkeypatch.setattr(web_environment, "changed_at_ns", Mock(return_value=changed))
        logins.write_text(f"machine h login u password {word}\n")
        os.utime(logins, (modified, modified))
        assert find_login("h") == ("u", word)
    logins.write_text("hunter22")
    assert find_login("h") is None
    assert "hunter22" not in caplog.text
    logins.unlink()
    assert find_login("h") is None


def test_explicit_options_override_environment(logins, monkeypatch):
    proxy = "http://proxy.invalid"
    monkeypatch.setenv("https_proxy", proxy)
    basic = "Basic dTpw"
    for options, expected in [
        ({}, (basic, proxy)),
        ({"proxy": "own"}, (basic, "own")),
        ({"session_options": {"proxy": "own"}}, (basic, "own")),
        ({"session_options": {"trust_env": False}}, (None, None)),
        ({"headers": {"Authorization": "own"}}, ("own", proxy)),
        ({"address": "https://v@a.invalid/f"}, (None, proxy)),
        ({"address": "https://:v@a.invalid/f"}, (None, proxy)),
    ]:
        store = serve(Response(), **options)
        store.stat()
        assert (
            store.sent[0]["headers"].get("Authorization"),
            store.sent[0].get("proxy"),
        ) == expected


def test_proxy_depends_on_scheme_port_and_network(monkeypatch):
    assert find_proxy("http", "h", 80) is None
    monkeypatch.setenv("all_proxy", "all.invalid:1")
    monkeypatch.setenv("no_proxy", "h:81, 192.0.2.1/25")
    for host, port, is_direct in [
        ("h", 80, False),
        ("h", 81, True),
        ("192.0.2.9", 80, True),
        ("192.0.2.200", 80, False),
    ]:
        assert find_proxy("http", host, port) == (None if is_direct else "http://all.invalid:1")
    for proxy, expected in [
        ("HTTPS://p.invalid", "HTTPS://p.invalid"),
        ("socks5://p.invalid", None),
    ]:
        monkeypatch.setenv("https_proxy", proxy)
        assert find_proxy("https", "h", 443) == expected


def test_transfers_report_progress_to_their_timeout(tmp_path, monkeypatch):
    reported = []

    def pending_request(future, progress):
        reported.append(progress())
        return SimpleNamespace(wait=future.result)

    monkeypatch.setattr(web_store, "PendingRequest", pending_request)
    serve(Response(200, b"abc")).download(tmp_path / "f")
    serve(part(0, b"a"), part(1, b"b")).range(0, 2, SPLIT)
    assert reported == [3, 2]


def test_netrc_defaults_to_home_folder(logins, monkeypatch):
    logins.rename(logins.with_name(".netrc"))
    for name in ("HOME", "USERPROFILE"):
        monkeypatch.setenv(name, str(logins.parent))
    monkeypatch.setenv("NETRC", "")
    assert find_login("a.invalid") == ("u", "p")
