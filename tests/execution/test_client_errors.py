"""What ``Retry`` reads from the real exceptions of HTTP clients."""

import asyncio
import json
import threading
from contextlib import closing
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from urllib.request import urlopen

import pytest
from loopback_only import loopback_only

from map_reduce import Retry
from map_reduce.execution.calls.backoff import choose_wait_s
from map_reduce.execution.calls.outages import looks_like_outage
from map_reduce.util.retry_after import is_throttled, read_http_status


class Service(BaseHTTPRequestHandler):
    """Replies to every request with the response that the test has set on the server."""

    def do_GET(self):
        status, headers = self.server.answer
        self.rfile.read(int(self.headers.get("Content-Length", 0)))
        body = json.dumps(self.server.body).encode()
        self.send_response(status)
        for name, value in {**headers, "Content-Length": len(body)}.items():
            self.send_header(name, value)
        self.end_headers()
        self.wfile.write(body)

    def do_POST(self):
        self.do_GET()

    def log_message(self, *arguments):
        pass


@pytest.fixture
def service(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")
    with loopback_only(), ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        server.body = {"error": {"message": "no"}}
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
def test_default_retry_honours_http_status_and_headers(service, ask):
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


def fail_bedrock(service, status, code):
    """Return the exception that boto3 raises for this response."""
    boto3 = pytest.importorskip("boto3")
    config = pytest.importorskip("botocore.config").Config(retries={"total_max_attempts": 1})
    service.answer, service.body = (status, {"x-amzn-ErrorType": code}), {"message": "no"}
    url = f"http://127.0.0.1:{service.server_port}"
    client = boto3.Session("none", "none").client(
        "bedrock-runtime", endpoint_url=url, config=config
    )
    with closing(client), pytest.raises(client.exceptions.ClientError, match=code) as raised:
        client.invoke_model(modelId="model", body=b"{}")
    return raised.value


@pytest.mark.long
@pytest.mark.parametrize(
    ("status", "code", "is_throttling"),
    [
        (429, "ModelNotReadyException", True),
        (429, "ThrottlingException", True),
        (400, "ThrottlingException", True),
        (400, "ProvisionedThroughputExceededException", True),
        (400, "ValidationException", False),
        (424, "ModelErrorException", False),
    ],
)
def test_boto3_errors_are_retried_and_throttling_is_recognised(
    service, status, code, is_throttling
):
    error = fail_bedrock(service, status, code)
    assert Retry().covers(error)
    assert is_throttled(error) == is_throttling
    # With the status 400, a smaller batch can fit the quota, so the batch must still be split.
    assert looks_like_outage(error, None) == (status == 429)


@pytest.mark.long
@pytest.mark.parametrize("is_async", [False, True])
@pytest.mark.filterwarnings("ignore:Inheritance class AiohttpClientSession:DeprecationWarning")
def test_gemini_retry_delay_sets_the_wait(service, is_async):
    genai = pytest.importorskip("google.genai")
    details = [
        {"@type": "type.googleapis.com/google.rpc.QuotaFailure", "violations": []},
        {"@type": "type.googleapis.com/google.rpc.RetryInfo", "retryDelay": "20.5s"},
    ]
    service.answer = 429, {"Content-Type": "application/json"}
    service.body = {"error": {"code": 429, "status": "RESOURCE_EXHAUSTED", "details": details}}
    options = {"base_url": f"http://127.0.0.1:{service.server_port}", "timeout": 20_000}

    async def generate():
        with genai.Client(vertexai=False, api_key="none", http_options=options) as client:
            if not is_async:
                return client.models.generate_content(model="model", contents="text")
            async with client.aio as aio:
                return await aio.models.generate_content(model="model", contents="text")

    with pytest.raises(genai.errors.ClientError) as raised:
        asyncio.run(generate())
    assert read_http_status(raised.value) == 429
    assert choose_wait_s(Retry(), 1, raised.value) == 20.5
    assert choose_wait_s(Retry(backoff_s_max=5), 1, raised.value) == 5


@pytest.mark.parametrize(
    "value",
    [
        None,
        "'retryDelay': '20s'",
        [1],
        {"error": "no", "Error": "no", "ResponseMetadata": None},
        {"error": {"details": 5}, "Error": {"Code": None}, "ResponseMetadata": []},
        {"error": {"details": [None, "no", {"retryDelay": {}}, {"retryDelay": "soon"}]}},
        {"error": {"details": [{"retryDelay": "-3s"}]}},
    ],
)
def test_malformed_response_and_details_are_ignored(value):
    error = ValueError()
    error.response = error.details = value
    assert read_http_status(error) is None
    assert not is_throttled(error)
    assert Retry().covers(error)
    assert choose_wait_s(Retry(backoff_s=0), 1, error) == 0


@pytest.mark.parametrize(("retry_after", "is_covered"), [(2, True), (None, False)])
def test_default_retry_covers_any_status_with_retry_after_attribute(retry_after, is_covered):
    error = OSError()
    error.status, error.retry_after = 403, retry_after
    assert Retry().covers(error) == is_covered


def test_default_retry_covers_errors_without_http_status():
    assert Retry().covers(ConnectionError())
    assert Retry().covers(ValueError())
