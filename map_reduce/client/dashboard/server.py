"""Serves a web page about jobs on loopback, to users with its link.

    browser ──▶ PageServer ──▶ Doors       who can ask
                    │
                    └────────▶ SharedAnswers ──▶ Shown, which asks the cluster

``Shown`` answers questions about jobs (``client/dashboard/sources.py``). The page gets all data about the
cluster from these answers. For nodes, it is a client like any other.
"""

from __future__ import annotations

import gzip
import hashlib
import json
import logging
import secrets
import threading
import time
from collections import OrderedDict
from collections.abc import Callable, Iterable, Sequence
from functools import partial
from http import HTTPStatus
from http.server import BaseHTTPRequestHandler
from importlib import resources
from typing import Any, NamedTuple, Protocol
from urllib.parse import urlsplit

from map_reduce.errors import ClusterError, MapReduceError
from map_reduce.util.web_server import WebServer

# All addresses are relative, and all requests are plain and answered at once. So a proxy can
# serve the page under any path.
#
# **Access.** A link ends in ``#`` and a key. Browsers never send that part, so it is in no log,
# and no proxy sees it. The page's script sends the key once, and gets a *session* for it. The
# script stores the session for its own address, including the port. Cookies are not used: a
# browser would send them to every other server on this host, and also with requests from other
# sites.
#
# The browser's headers must also be right. The requested host must be this one (otherwise another
# site's domain that points here could read the page), and the request must come from the page
# itself.
#
# **Answers are shared.** The cluster is asked only if a page wants an answer and the last one is
# old. Other pages then get the same answer. So fifty pages cost the cluster as much as one, and
# no page costs nothing. The more work an answer needs, the longer it is used. So the questions
# need only a small share (``SHARE_MAX``) of a processor, here and on the node that answers.


log = logging.getLogger(__name__)

# ------------------------------------------------------------------ answers for all pages


FRESH_S = 1.0
"""How long an answer is used at least."""

SHARE_MAX = 0.02
HELD_S_MAX = 5.0
QUESTIONS_MAX = 200
"""How many questions' answers are kept."""

OPEN_S = 3.0
"""A page that has asked this recently is still open, and will ask again soon."""

WAIT_S_MAX = 30.0
"""How long to wait for the first answer to a question that another page has asked."""


class Shown(Protocol):
    """The source of the page's data. Safe to use from many threads."""

    def answer(self, question: str) -> Any:
        """Answer a question with plain values, for JSON.

        Args:
            question: for example ``jobs``, ``ring`` or ``job/0123…``.

        Raises:
            KeyError: there is no such question.
            MapReduceError: the question cannot be answered; the error says why.
        """


class Told(NamedTuple):
    """An answer as it is sent: JSON packed by gzip, and a tag that identifies it."""

    packed: bytes
    tag: str


class _Question:
    def __init__(self) -> None:
        self.asking = threading.Lock()
        self.told: Told | None = None
        self.values: Any = None  # the last ones without a problem
        self.until_s = 0.0
        self.sent_s = -OPEN_S
        self.sent = threading.Event()


class SharedAnswers:
    """The answers for all pages. Safe to use from many threads.

    Args:
        now_s: monotonic seconds.
        worked_s: the processor time of the asking thread, in seconds.
    """

    def __init__(
        self,
        shown: Shown,
        now_s: Callable[[], float] = time.monotonic,
        worked_s: Callable[[], float] = time.thread_time,
    ) -> None:
        self._shown = shown
        self._now_s = now_s
        self._worked_s = worked_s
        self._lock = threading.Lock()
        self._questions: OrderedDict[str, _Question] = OrderedDict()

    def get(self, question: str) -> Told:
        """``{"values": …, "problem": ""}``. If there is a problem, the values are the last ones.

        Raises:
            KeyError: there is no such question.
        """
        with self._lock:
            about = self._questions.setdefault(question, _Question())
            self._questions.move_to_end(question)
            if len(self._questions) > QUESTIONS_MAX:
                self._questions.popitem(last=False)
        if about.told is not None and self._now_s() < about.until_s:
            return about.told
        if about.asking.acquire(timeout=0 if about.told is not None else WAIT_S_MAX):
            try:
                if about.told is None or self._now_s() >= about.until_s:
                    self._ask(question, about)
            finally:
                about.asking.release()
        return about.told or _told(
            None, "the cluster has not answered yet; this page asks again", False
        )

    def was_sent(self, question: str) -> None:
        """Note that a page has received the answer."""
        with self._lock:
            about = self._questions.get(question)
        if about is not None:
            about.sent_s = self._now_s()
            about.sent.set()

    def last_words(self, patience_s: float) -> None:
        """Let open pages see the end: wait until each recent question has been answered once
        more."""
        until_s = self._now_s() + patience_s
        with self._lock:
            open_ones = [
                about for about in self._questions.values() if self._now_s() - about.sent_s < OPEN_S
            ]
        for about in open_ones:
            about.until_s = 0.0
            about.sent.clear()
        for about in open_ones:
            about.sent.wait(max(0.0, until_s - self._now_s()))

    def _ask(self, question: str, about: _Question) -> None:
        before_s, problem, gone = self._worked_s(), "", False
        try:
            about.values = self._shown.answer(question)
        except KeyError:
            with self._lock:
                self._questions.pop(question, None)
            raise
        except MapReduceError as error:
            problem, gone = str(error), not isinstance(error, ClusterError)
        except Exception as error:  # a defect in this library: the page reports it and continues
            log.exception("the dashboard cannot answer %s", question)
            problem = f"the dashboard cannot show this ({type(error).__name__}); see its log"
        about.told = _told(about.values, problem, gone)
        rest_s = (self._worked_s() - before_s) / SHARE_MAX
        about.until_s = self._now_s() + min(HELD_S_MAX, max(FRESH_S, rest_s))


def _told(values: Any, problem: str, gone: bool) -> Told:
    """Encode an answer. ``gone``: repeating the question would be useless."""
    text = json.dumps({"values": values, "problem": problem, "gone": gone}, separators=(",", ":"))
    data = text.encode("ascii")
    return Told(gzip.compress(data, 5, mtime=0), hashlib.sha256(data).hexdigest()[:32])


KEY_BYTES = 32
KEPT_MAX = 200
"""How many unused links, and how many sessions, are kept. The longest unused are dropped first."""

LOOPBACK = frozenset({"127.0.0.1", "localhost", "::1"})


class Headers(Protocol):
    """The headers of a request. Names can be in upper or lower case."""

    def get(self, name: str, /) -> str | None: ...


class Doors:
    """The valid links and sessions. Safe to use from many threads.

    Args:
        host_names: names under which a proxy serves the page, besides those of loopback.
    """

    def __init__(self, host_names: Iterable[str] = ()) -> None:
        self._named = frozenset(name.lower().strip("[]") for name in host_names)
        self._lock = threading.Lock()
        self._links: OrderedDict[bytes, None] = OrderedDict()
        self._sessions: OrderedDict[bytes, None] = OrderedDict()

    def new_key(self) -> str:
        """A new key for a link, which works once."""
        return self._make(self._links)

    def enter(self, key: str) -> str | None:
        """Exchange a link's key for a session. Returns None if it is invalid or was used before."""
        with self._lock:
            if self._links.pop(_digest(key), key) is not None:
                return None
        return self._make(self._sessions)

    def knows(self, session: str) -> bool:
        with self._lock:
            is_known = _digest(session) in self._sessions
            if is_known:
                self._sessions.move_to_end(_digest(session))
            return is_known

    def _make(self, kept: OrderedDict[bytes, None]) -> str:
        key = secrets.token_urlsafe(KEY_BYTES)
        with self._lock:
            kept[_digest(key)] = None
            if len(kept) > KEPT_MAX:
                kept.popitem(last=False)
        return key

    def refusal(self, headers: Headers, *, opens_page: bool) -> str | None:
        """Why a request must be refused whatever its session, or None.

        Args:
            opens_page: whether it only opens the page, which has no data: other sites can do so.
        """
        host = headers.get("Host") or ""
        if host_name(host) not in LOOPBACK | self._named:
            return (
                f"this page does not accept the host name {host_name(host)[:100]!r}. If a proxy "
                "serves it under that name, start the dashboard with --host-name"
            )
        if opens_page:
            return None
        site = headers.get("Sec-Fetch-Site")
        if site is not None:
            return None if site == "same-origin" else "requests from other sites are not allowed"
        origin = headers.get("Origin")
        if origin is None or urlsplit(origin).netloc.lower() == host.lower():
            return None
        return (
            None
            if host_name(urlsplit(origin).netloc) in self._named
            else "requests from other sites are not allowed"
        )


def _digest(key: str) -> bytes:
    """The digest to look up, so that the time of a look-up reveals nothing about the key."""
    return hashlib.sha256(key.encode("utf-8", "replace")).digest()


def host_name(host: str) -> str:
    """The name without the port, in lower case; "" if it is invalid."""
    try:
        return urlsplit(f"//{host}").hostname or ""
    except ValueError:
        return ""


# ------------------------------------------------------------------ the server


HOST = "127.0.0.1"
REQUESTS_MAX = 200
"""Open connections at a time. If a page's request is ended, the page asks again."""

PATIENCE_S = 10.0
REQUEST_S_MAX = WAIT_S_MAX + 2 * PATIENCE_S
"""The time limit for a request to arrive, to be answered, and for its answer to be read."""

STAYS_S = 30.0
"""How long a page can reuse a connection, which makes requests three times as fast. It is less than
REQUEST_S_MAX."""

BODY_BYTES_MAX = 1000
SENT_TOGETHER_BYTES = 1 << 17
"""Answers up to this size are sent in one piece with their headers, which is faster."""

SESSION_HEADER = "X-Map-Reduce-Session"
"""A custom header: other sites cannot make a browser send it."""

KINDS = {
    "html": "text/html; charset=utf-8",
    "css": "text/css; charset=utf-8",
    "js": "text/javascript; charset=utf-8",
    "svg": "image/svg+xml",
}

HEADERS = {
    "Content-Security-Policy": (
        "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; "
        "connect-src 'self'; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "Cross-Origin-Opener-Policy": "same-origin",
    "Cross-Origin-Resource-Policy": "same-origin",
    "Referrer-Policy": "no-referrer",
    "X-Content-Type-Options": "nosniff",
    "Cache-Control": "no-cache",
}


class PageServer:
    """Serves the page until it is closed.

    Args:
        port: the port; 0 chooses a free one.
        reached_by: host names or whole addresses, such as ``https://jobs.example.org/team/``, under
            which a proxy serves the page. Links use the first of these addresses.

    Raises:
        ConfigError: the port is taken.
    """

    def __init__(self, shown: Shown, *, port: int = 0, reached_by: Sequence[str] = ()) -> None:
        outside = [name for name in reached_by if "://" in name]
        self._outside = f"{outside[0].rstrip('/')}/" if outside else ""
        hosts = [name.partition("://")[2].partition("/")[0] for name in outside]
        names = [name for name in reached_by if name not in outside]
        self._doors = Doors(filter(None, [*map(host_name, hosts), *names]))
        self._answers = SharedAnswers(shown)
        self._server = WebServer(
            "the dashboard",
            HOST,
            port,
            partial(_Handler, _files(), self._doors, self._answers),
            requests_max=REQUESTS_MAX,
            request_s_max=REQUEST_S_MAX,
        )

    @property
    def address(self) -> str:
        """The page's address, for browsers that have a session."""
        return f"http://{HOST}:{self._server.server_port}/"

    def link(self) -> str:
        """The page's address with a key that opens it once, in one browser."""
        return f"{self._outside or self.address}#{self._doors.new_key()}"

    def close(self, patience_s: float = 0.0) -> None:
        """Close the server; can be repeated. Open pages get ``patience_s`` to see the end."""
        self._answers.last_words(patience_s)
        self._server.close()


class _PageFile(NamedTuple):
    kind: str
    packed: bytes


def _files() -> dict[str, _PageFile]:
    """The page's files by name. index.html is also under ""."""
    files = {}
    for file in resources.files("map_reduce.client.dashboard").joinpath("page").iterdir():
        ending = file.name.rpartition(".")[2]
        if ending in KINDS:
            files[file.name] = _PageFile(KINDS[ending], gzip.compress(file.read_bytes(), mtime=0))
    files[""] = files["index.html"]
    return files


class _Handler(BaseHTTPRequestHandler):
    timeout = PATIENCE_S
    protocol_version = "HTTP/1.1"  # keeps connections open between requests
    wbufsize = SENT_TOGETHER_BYTES
    server_version = "map-reduce"
    sys_version = ""

    def __init__(
        self, files: dict[str, _PageFile], doors: Doors, answers: SharedAnswers, *details: Any
    ) -> None:
        self._files = files
        self._doors = doors
        self._answers = answers
        super().__init__(*details)

    def setup(self) -> None:
        """The base class calls this for each connection."""
        super().setup()
        self._stays_until_s = time.monotonic() + STAYS_S

    def do_GET(self) -> None:
        """Send a file of the page, or an answer: ``/answers/QUESTION``."""
        path = self.path.partition("?")[0].lstrip("/")
        file = self._files.get(path)
        if refusal := self._doors.refusal(self.headers, opens_page=file is not None):
            self._say(HTTPStatus.FORBIDDEN, refusal)
        elif file is not None:
            self._send(HTTPStatus.OK, file.kind, file.packed)
        elif not path.startswith("answers/"):
            self._say(HTTPStatus.NOT_FOUND, "there is no such page")
        elif self._is_known():
            self._answer(path.removeprefix("answers/"))

    def do_POST(self) -> None:
        """``/enter`` with a link's key returns a session, ``/link`` the key of another link."""
        key = self._body()
        refusal = self._doors.refusal(self.headers, opens_page=False)
        if refusal is not None:
            self._say(HTTPStatus.FORBIDDEN, refusal)
        elif self.path == "/enter":
            session = None if key is None else self._doors.enter(key)
            if session is None:
                self._say(
                    HTTPStatus.FORBIDDEN,
                    "this link is invalid or was already used",
                )
            else:
                self._send_json(session)
        elif self.path != "/link":
            self._say(HTTPStatus.NOT_FOUND, "there is no such page")
        elif self._is_known():
            self._send_json(self._doors.new_key())

    def _is_known(self) -> bool:
        """Whether the request has a valid session. If not, refuse it."""
        is_known = self._doors.knows(self.headers.get(SESSION_HEADER, ""))
        if not is_known:
            self._say(HTTPStatus.UNAUTHORIZED, "open the page with its link")
        return is_known

    def _body(self) -> str | None:
        """The body, or None if it is too long or has no length."""
        length = self.headers.get("Content-Length", "")
        if not length.isdecimal() or int(length) > BODY_BYTES_MAX:
            return None
        return self.rfile.read(int(length)).decode("utf-8", "replace")

    def _answer(self, question: str) -> None:
        try:
            told = self._answers.get(question)
        except KeyError:
            self._say(HTTPStatus.NOT_FOUND, "there is no such answer")
            return
        headers = {"ETag": f'"{told.tag}"', "Connection": self._connection()}
        if self.headers.get("If-None-Match") == f'"{told.tag}"':
            self._send(HTTPStatus.NOT_MODIFIED, "", b"", headers)
        else:
            self._send(HTTPStatus.OK, "application/json", told.packed, headers)
        self._answers.was_sent(question)

    def _connection(self) -> str:
        """Return the value of the header. The connection closes if a request has a body: if nothing
        reads the body, it would be taken for the next request."""
        sends = self.headers.get("Content-Length") or self.headers.get("Transfer-Encoding")
        return "close" if sends or time.monotonic() > self._stays_until_s else "keep-alive"

    def _send_json(self, value: str) -> None:
        self._send(HTTPStatus.OK, "application/json", gzip.compress(json.dumps(value).encode()))

    def _say(self, status: HTTPStatus, text: str) -> None:
        self._send(status, "text/plain; charset=utf-8", gzip.compress(text.encode()))

    def _send(
        self, status: HTTPStatus, kind: str, packed: bytes, more: dict[str, str] | None = None
    ) -> None:
        self.send_response(status)
        for name, value in (HEADERS | {"Connection": "close"} | (more or {})).items():
            self.send_header(name, value)
        if kind:
            self.send_header("Content-Type", kind)
            self.send_header("Content-Encoding", "gzip")
            self.send_header("Content-Length", str(len(packed)))
        self.end_headers()
        self.wfile.write(packed)
        self.wfile.flush()

    def log_message(self, format: str, *arguments: Any) -> None:
        """The base class calls this for each request."""
        log.debug("dashboard: " + format, *arguments)
