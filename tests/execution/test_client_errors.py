"""What ``Retry`` reads from the real exceptions of HTTP clients."""

import asyncio
import json
import threading
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import pytest

from map_reduce import Retry
from map_reduce.execution.calls.backoff import choose_wait_s

pytestmark = pytest.mark.long


class Service(BaseHTTPRequestHandler):
    """Gives the answer that its server has been told."""

    def do_GET(self):
        status, headers = self.server.answer
        body = json.dumps({"error": {"message": "no"}}).encode()
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def log_message(self, *arguments):
        pass


@pytest.fixture
def service(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        yield server
        server.shutdown()
        thread.join()


def ask_urllib(_, url):
    try:
        urlopen(url, timeout=20)
    except OSError as error:
        error.close()
        raise


def ask_requests(requests, url):
    requests.get(url, timeout=20).raise_for_status()


def ask_httpx(httpx, url):
    httpx.get(url, timeout=20).raise_for_status()


def ask_aiohttp(aiohttp, url):
    async def ask():
        async with aiohttp.ClientSession(raise_for_status=True) as session:
            await session.get(url)

    asyncio.run(ask())


def ask_openai(openai, url):
    with openai.OpenAI(base_url=url, api_key="none", max_retries=0, timeout=20) as client:
        client.models.list()


def ask_anthropic(anthropic, url):
    with anthropic.Anthropic(base_url=url, api_key="none", max_retries=0, timeout=20) as client:
        client.models.list()


@pytest.mark.slow
@pytest.mark.parametrize(
    "ask", [ask_urllib, ask_requests, ask_httpx, ask_aiohttp, ask_openai, ask_anthropic]
)
def test_the_default_follows_statuses_and_headers(service, ask):
    package = pytest.importorskip(ask.__name__.removeprefix("ask_"))
    retry = Retry(backoff_s=0)

    def fail(status, headers=None):
        service.answer = status, headers or {}
        with pytest.raises(Exception, match=str(status)) as raised:
            ask(package, f"http://127.0.0.1:{service.server_port}")
        return raised.value

    statuses = 400, 401, 404, 408, 409, 422, 425, 429, 500, 529
    repeated = [status for status in statuses if retry.covers(fail(status))]
    assert repeated == [408, 409, 425, 429, 500, 529]
    assert not retry.covers(fail(503, {"x-should-retry": "false"}))
    assert retry.covers(fail(400, {"X-Should-Retry": "true"}))
    for wait in "1", "0", "Mon, 01 Jan 2001 00:00:00 GMT":
        assert retry.covers(fail(403, {"Retry-After": wait}))
    assert retry.covers(fail(400, {"retry-after-ms": "20", "x-should-retry": "false"}))
    assert Retry(on=Exception).covers(fail(400, {"x-should-retry": "false"}))
    for headers, wait_s in [
        ({"retry-after-ms": "2500"}, 2.5),
        ({"retry-after-ms": "2500", "retry-after": "3"}, 2.5),
        ({"retry-after-ms": "soon", "retry-after": "3"}, 3),
    ]:
        assert choose_wait_s(retry, 1, fail(429, headers)) == wait_s


@pytest.mark.parametrize(("retry_after", "is_covered"), [(2, True), (None, False)])
def test_the_default_covers_any_status_if_an_attribute_names_a_wait(retry_after, is_covered):
    error = OSError()
    error.status, error.retry_after = 403, retry_after
    assert Retry().covers(error) == is_covered


def test_the_default_covers_errors_without_a_status():
    assert Retry().covers(ConnectionError())
    assert Retry().covers(ValueError())
