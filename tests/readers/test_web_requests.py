"""HTTP client behaviour: exact URLs, proxies, authentication and backoff."""

import base64
import itertools
import random
import re
import time
from types import SimpleNamespace

import pytest

pytest.importorskip("aiohttp", reason="of the extra http")

from loopback_only import closed_port, loopback_only
from store_servers import SECRET, WebServer, closing_store_connections, web_server

from map_reduce.client.inputs.describe import describe_input
from map_reduce.client.inputs.files.text_splits import plan_file_splits
from map_reduce.errors import InputChangedError, InputUnreadableError
from map_reduce.execution.inputs.batch_reader import read_batches
from map_reduce.files import Files
from map_reduce.readers.storage import range_reader, store, timeouts
from map_reduce.readers.storage.remote import read_remote_file
from map_reduce.readers.storage.web_environment import find_proxy

LINES = [f"line {number}" for number in range(100)]
TEXT = "\n".join(LINES).encode()
DATE = "Mon, 04 Mar 2024 08:00:00 GMT"
LOGIN = "Basic " + base64.b64encode(f"eva:{SECRET}".encode()).decode()


class Site(WebServer):
    """Records requests, responds with the ``refusals``, and then serves one file at any path."""

    def reset(self):
        super().reset()
        self.requests, self.refusals = [], iter(())
        self.range_bytes_max = len(TEXT)
        self.version = lambda request: (TEXT, {})

    def answer(self, request):
        self.requests.append((request.path, request.headers))
        if refusal := next(self.refusals, None):
            return self._send(request, refusal[0], b"", refusal[1])
        if request.path in self.redirects:
            return self._send(request, 302, b"", {"Location": self.redirects[request.path]})
        data, headers = self.version(request)
        asked = re.fullmatch(r"bytes=(\d+)-(\d+)", request.headers.get("Range", "bytes=0-9999"))
        start = int(asked[1])
        part = data[start : int(asked[2]) + 1][: self.range_bytes_max]
        where = f"bytes {start}-{start + len(part) - 1}/{len(data)}"
        return self._send(request, 206, part, {**headers, "Content-Range": where})

    def paths(self):
        return {path for path, _ in self.requests}

    def logins(self):
        return {headers["Authorization"] for _, headers in self.requests}


@pytest.fixture(scope="module")
def sites():
    with (
        loopback_only(),
        closing_store_connections(),
        web_server(Site) as one,
        web_server(Site) as two,
    ):
        yield one, two


@pytest.fixture
def web(sites, monkeypatch):
    monkeypatch.setattr(timeouts, "RETRY_DELAYS_S", (0.001, 0.001))
    sites[0].reset()
    return sites[0]


@pytest.fixture
def other(sites):
    sites[1].reset()
    return sites[1]


def submit(address, **options):
    return plan_file_splits(describe_input(Files(address, storage_options=options)), 2).splits


def read(splits):
    return [line for split in splits for part in read_batches(split, None) for line in part.values]


@pytest.mark.parametrize(
    ("given", "sent"),
    [
        ("/10%3A00%2f%7E.log?to=a%40b&t=x%2Fy+z&s=%3d|", None),
        ("/a//b;c=d?x=/../&y", None),
        ("/a b/100%.txt?q=a b%2F#part", "/a%20b/100%25.txt?q=a%20b%2F"),
        ("/a/../b%3A", "/b%3A"),
    ],
)
def test_urls_and_redirects_are_requested_verbatim(web, other, given, sent):
    assert read(submit(f"http://{web.host}{given}")) == LINES
    assert web.paths() == {sent or given}
    web.redirects["/moved"] = f"http://{other.host}{given}"
    assert read(submit(web.address("moved"))) == LINES
    assert other.paths() == {sent or given}


def test_non_ascii_characters_in_url_are_percent_encoded(web):
    web.redirects["/%C3%A4"] = "ö".encode().decode("latin-1")
    assert read(submit(web.address("ä"))) == LINES
    assert web.paths() == {"/%C3%A4", "/%C3%B6"}


@pytest.mark.parametrize("way", ["address", "headers", "session"])
def test_password_is_not_sent_to_other_host_after_redirect(web, other, way):
    web.redirects = {"/a": web.address("b"), "/b": other.address("c")}
    headers = {"headers": {"Authorization": LOGIN}}
    options = {"address": {}, "headers": headers, "session": {"client_kwargs": headers}}[way]
    user = f"eva:{SECRET}@" if way == "address" else ""
    assert read(submit(f"http://{user}{web.host}/a", **options)) == LINES
    assert (web.logins(), other.logins()) == ({LOGIN}, {None})


@pytest.mark.parametrize(
    ("netrc", "options", "login"),
    [
        ("machine 127.0.0.1", {}, LOGIN),
        ("machine 127.0.0.1", {"headers": {"authorization": "Bearer x"}}, "Bearer x"),
        ("machine 127.0.0.1", {"client_kwargs": {"trust_env": False}}, None),
        ("machine localhost", {}, None),
        ("default", {}, None),
        (f"machine 127.0.0.1 {SECRET}", {}, None),
    ],
)
def test_credentials_are_read_from_netrc(web, tmp_path, monkeypatch, caplog, netrc, options, login):
    (tmp_path / "netrc").write_text(f"{netrc} login eva password {SECRET}\n")
    monkeypatch.setenv("NETRC", str(tmp_path / "netrc"))
    assert read(submit(web.address("a"), **options)) == LINES
    assert web.logins() == {login}
    assert SECRET not in caplog.text


def test_a_proxy_is_used_except_for_no_proxy(web, other, monkeypatch):
    monkeypatch.setenv("http_proxy", f"http://eva:{SECRET}@{other.host}")
    monkeypatch.setenv("no_proxy", web.host)
    with closed_port() as nobody:
        web.redirects["/a"] = address = f"http://{nobody}/b%3A?s=%2F"
        assert read(submit(web.address("a"))) == LINES
    assert other.paths() == {address}
    assert other.requests[0][1]["Proxy-Authorization"] == LOGIN


def test_proxy_failure_names_proxy_without_its_password(web, monkeypatch):
    monkeypatch.setenv("no_proxy", "")
    with closed_port() as nobody:
        monkeypatch.setenv("http_proxy", f"eva:{SECRET}@{nobody}")
        with pytest.raises(InputUnreadableError, match=f"through the proxy.*{nobody}") as caught:
            submit(web.address("a"))
    assert SECRET not in str(caught.value)


def test_no_proxy_matches_domains_subnets_and_ipv6(monkeypatch):
    monkeypatch.setenv("https_proxy", "")
    monkeypatch.setenv("all_proxy", "127.0.0.1:1")
    monkeypatch.setenv("no_proxy", ".inner.test, 127.1.0.0/16,::1")
    for host in ("a.inner.test", "127.1.2.3", "::1"):
        assert find_proxy("https", host, 443) is None
    for host in ("winner.test", "127.2.0.1"):
        assert find_proxy("https", host, 443) == "http://127.0.0.1:1"


@pytest.fixture
def waits(monkeypatch):
    """A list that records the delays between requests, without actually sleeping."""
    waits = []
    clock = SimpleNamespace(sleep=waits.append, monotonic=lambda: time.monotonic() + sum(waits))
    monkeypatch.setattr(store, "time", clock)
    return waits


def test_retry_after_header_is_honoured(web, waits):
    web.refusals = iter([(429, {"Retry-After": "7"})] * 6)
    splits = submit(web.address("a"))
    web.refusals = iter([(503, {"Retry-After": "60"})])
    assert read(splits) == LINES
    assert waits == [7] * 6 + [60]


@pytest.mark.parametrize(("seconds", "expected"), [(50, [50, 50]), (3600, [])])
def test_retry_after_has_a_limit(web, waits, seconds, expected):
    web.refusals = itertools.repeat((429, {"Retry-After": str(seconds)}))
    with pytest.raises(InputUnreadableError, match=f"asked to wait another {seconds} s"):
        submit(web.address("a"))
    assert waits == expected


def test_short_range_responses_are_continued(web):
    web.range_bytes_max = 97
    assert read(submit(web.address("a"))) == LINES
    with pytest.raises(InputUnreadableError, match="instead of the whole file"):
        list(read_remote_file(web.address("a")))


def mirrors(names, data=TEXT, date=DATE):
    return lambda request: (data, {"ETag": f'"{next(names)}"', "Last-Modified": date})


@pytest.mark.parametrize("choice", ["in turn", "by chance", "by connection", "each new"])
def test_mirrors_with_different_etags_are_read_correctly(web, monkeypatch, choice):
    monkeypatch.setattr(range_reader, "RANGE_BYTES_MIN", 100)
    chance, turns, connections = random.Random(1), itertools.cycle("ab"), {}

    def by_connection(request):
        if request not in connections:
            connections[request] = next(turns)
        return TEXT, {"ETag": connections[request]}

    web.version = {
        "in turn": mirrors(turns),
        "by chance": mirrors(iter(lambda: chance.choice("abcd"), None)),
        "by connection": by_connection,
        "each new": mirrors(itertools.count()),
    }[choice]
    splits = submit(web.address("a"))
    # Changing the environment forces new connections, as in another process.
    monkeypatch.setenv("AS_IN_ANOTHER_PROCESS", choice)
    assert read(splits) == LINES


def test_data_from_mirror_with_different_content_is_not_used(web):
    versions = itertools.cycle([(TEXT, {"ETag": "a"}), (TEXT.upper(), {"ETag": "b"})])
    web.version, web.range_bytes_max = lambda request: next(versions), 200
    assert read(submit(web.address("a"))) == LINES


@pytest.mark.parametrize(
    ("names", "date"), [("c", DATE), ("cd", DATE), (range(999), DATE.replace("08:", "09:"))]
)
def test_content_change_on_mirrors_is_detected(web, names, date):
    web.version = mirrors(itertools.cycle("ab"))
    splits = submit(web.address("a"))
    web.version = mirrors(itertools.cycle(names), TEXT.upper(), date)
    with pytest.raises(InputChangedError):
        read(splits)
