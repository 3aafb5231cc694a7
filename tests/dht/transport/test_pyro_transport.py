"""Pyro4-specific transport behaviour: bulk and control traffic, pooling and addresses."""

from __future__ import annotations

import os
import socket
import subprocess
import sys
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest
from certificate_folders import make_folder
from waiting import eventually

from map_reduce.dht.transport.credentials import Certificates
from map_reduce.dht.transport.handshake import BulkPlane
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.pyro_server import ConnectionLimits
from map_reduce.dht.transport.roles import Role
from map_reduce.errors import ConfigError, NotListening, PortTakenError, Unreachable
from map_reduce.messages import Done, GetChunk, Message, Ping, Rejected, Request
from map_reduce.messages.identifiers import Address, Member

WAIT_S = 30.0
ANYWHERE = Address("127.0.0.1", 0)
PING = Request("", None, Ping())
PIECE = Request("", None, GetChunk("a block", 0, 1))

Node = Callable[..., Address]
Transports = Callable[..., PyroTransport]


@pytest.fixture
def client(transport: Transports) -> PyroTransport:
    return transport()


@pytest.fixture
def node(transport: Transports) -> Node:
    """A factory that starts a node with a fixed reply, and returns its address."""

    def make(reply: str, address: Address = ANYWHERE, **settings: Any) -> Address:
        made = transport(**settings)
        where = made.listen(address)
        made.serve(lambda request: Rejected(reply))
        return where

    return make


def connection_threads(address: Address) -> int:
    return sum(
        thread.name.startswith(f"map-reduce {address}") and "connection" in thread.name
        for thread in threading.enumerate()
    )


@pytest.mark.parametrize("host", ["127.0.0.1", "::1", "localhost"])
def test_node_serves_on_any_loopback_address(client: PyroTransport, node: Node, host: str) -> None:
    address = node("here", Address(host, 0))
    assert address.host == host
    assert address.port > 0
    assert client.call(address, PING, WAIT_S) == Rejected("here")
    assert client.call(address, PIECE, WAIT_S) == Rejected("here")


@pytest.mark.parametrize("host", ["0.0.0.0", "192.0.2.1", "::", "example.org"])
def test_non_loopback_address_requires_certificates(client: PyroTransport, host: str) -> None:
    with pytest.raises(ConfigError, match=r"certs init.*certs issue NAME --host.*MR_CERTS_FOLDER"):
        client.listen(Address(host, 0))
    with pytest.raises(Unreachable, match="without certificates"):
        client.call(Address(host, 9), PING, WAIT_S)


def test_unreachable_error_includes_cause(client: PyroTransport) -> None:
    with socket.create_server(("127.0.0.1", 0)) as silent:
        address = Address(*silent.getsockname())
        with pytest.raises(Unreachable, match=rf"{address}: no reply to Ping within 0.05 s"):
            client.call(address, PING, 0.05)
    with pytest.raises(Unreachable, match=rf"{address}: no program listens there"):
        client.call(address, PING, WAIT_S)


def find_free_address() -> Address:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        return Address(*free.getsockname())


def test_connections_are_refused_until_node_serves(
    client: PyroTransport, transport: Transports
) -> None:
    starting = transport()
    address = starting.listen(find_free_address())
    with pytest.raises(NotListening):
        client.call(address, PING, WAIT_S)
    starting.serve(lambda request: Done())
    assert client.call(address, PING, WAIT_S) == Done()


def test_explicit_port_stays_unbound_until_serve_on_macos(
    client: PyroTransport, transport: Transports, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("map_reduce.dht.transport.pyro.IS_MACOS", True)
    starting = transport()
    address = starting.listen(find_free_address())
    with socket.socket() as other:
        other.bind((address.host, address.port))
    starting.serve(lambda request: Done())
    assert client.call(address, PING, WAIT_S) == Done()
    assert client.call(address, PIECE, WAIT_S) == Done()


def test_ephemeral_port_stays_bound_after_listen_on_macos(
    transport: Transports, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("map_reduce.dht.transport.pyro.IS_MACOS", True)
    address = transport().listen(ANYWHERE)
    with socket.socket() as other, pytest.raises(OSError, match="in use"):
        other.bind((address.host, address.port))


def test_second_node_to_serve_on_same_port_raises_port_taken(transport: Transports) -> None:
    with socket.socket() as free:
        free.bind(("127.0.0.1", 0))
        address = Address(*free.getsockname())
    first, second = transport(), transport()
    first.listen(address)
    second.listen(address)
    first.serve(lambda request: Done())
    with pytest.raises(PortTakenError):
        second.serve(lambda request: Done())


def test_busy_bulk_handlers_do_not_delay_control_requests(
    client: PyroTransport, transport: Transports
) -> None:
    release = threading.Event()
    inside = threading.Semaphore(0)

    def handler(request: Request) -> Message:
        if request == PIECE:
            inside.release()
            release.wait(WAIT_S)
        return Done()

    busy = transport(bulk_handlers_max=2)
    address = busy.listen(ANYWHERE)
    busy.serve(handler)
    with ThreadPoolExecutor(2) as threads:
        pieces = [threads.submit(client.call, address, PIECE, WAIT_S) for _ in range(2)]
        assert all(inside.acquire(timeout=WAIT_S) for _ in pieces)
        # All bulk handlers are busy, so another bulk request is rejected.
        with pytest.raises(Unreachable):
            client.call(address, PIECE, WAIT_S)
        assert client.call(address, PING, WAIT_S) == Done()
        release.set()
        assert [piece.result(WAIT_S) for piece in pieces] == [Done(), Done()]


def test_bulk_port_is_rediscovered_if_reused_by_another_node(
    client: PyroTransport, node: Node
) -> None:
    meant, other = node("meant"), node("other")
    client.call(meant, PIECE, WAIT_S)
    client.call(other, PIECE, WAIT_S)
    pool = client._pool
    plane, of_other = pool.bulk_plane(meant), pool.bulk_plane(other)
    assert plane is not None
    assert of_other is not None
    pool.drop_idle(plane.at(meant))
    pool.drop_idle(of_other.at(other))
    pool.remember(meant, BulkPlane(of_other.port, plane.instance))
    assert client.call(meant, PIECE, WAIT_S) == Rejected("meant")
    assert pool.bulk_plane(meant) == plane


def test_bulk_port_is_rediscovered_after_timeout_on_stale_port(
    client: PyroTransport, node: Node, impostor: Callable[..., Address]
) -> None:
    meant = node("meant")
    client.call(meant, PIECE, WAIT_S)
    pool = client._pool
    plane = pool.bulk_plane(meant)
    assert plane is not None
    stranger = impostor(lambda sock: sock.recv(65536) and sock.recv(65536))
    pool.drop_idle(plane.at(meant))
    pool.remember(meant, BulkPlane(stranger.port, plane.instance))
    with pytest.raises(Unreachable):
        client.call(meant, PIECE, 0.1)
    assert client.call(meant, PIECE, WAIT_S) == Rejected("meant")


def test_connections_are_pooled_and_reused(client: PyroTransport, node: Node) -> None:
    address = node("here")
    for _ in range(20):
        client.call(address, PING, WAIT_S)
        client.call(address, PIECE, WAIT_S)
    assert connection_threads(address) == 2


def test_number_of_idle_connections_is_bounded(node: Node, transport: Transports) -> None:
    client = transport(idle_connections_max=2)
    addresses = [node("here") for _ in range(4)]
    for address in addresses:
        client.call(address, PING, WAIT_S)
    eventually(lambda: [*map(connection_threads, addresses)] == [0, 0, 1, 1])


@pytest.mark.parametrize(("serves", "kept"), [(True, [0, 0, 1, 1]), (False, [1, 1, 1, 1])])
def test_node_closes_surplus_idle_connections_early(
    node: Node,
    transport: Transports,
    monkeypatch: pytest.MonkeyPatch,
    serves: bool,
    kept: list[int],
) -> None:
    monkeypatch.setattr("map_reduce.dht.transport.pyro.LONG_LIVED_CONNECTIONS_MAX", 2)
    caller = transport()
    if serves:
        caller.listen(ANYWHERE)
        caller.serve(lambda request: Done())
    addresses = [node("here") for _ in range(4)]
    for address in addresses:
        caller.call(address, PING, WAIT_S)
    assert len(caller._pool._idle) == 4
    monkeypatch.setattr("map_reduce.dht.transport.connection_pool.SURPLUS_IDLE_S_MAX", 0.0)
    caller.call(addresses[-1], PING, WAIT_S)
    eventually(lambda: [*map(connection_threads, addresses)] == kept)
    assert caller.call(addresses[0], PING, WAIT_S) == Rejected("here")


def test_connection_is_closed_after_idle_timeout(node: Node, transport: Transports) -> None:
    client = transport(idle_s_max=0.0)
    address = node("here")
    for _ in range(3):
        client.call(address, PING, WAIT_S)
        eventually(lambda: connection_threads(address) == 0)


def test_client_reconnects_after_peer_closes_idle_connection(
    client: PyroTransport, node: Node
) -> None:
    address = node("here", limits=ConnectionLimits(idle_s_max=0.05))
    for request in (PING, PIECE, PING, PIECE):
        assert client.call(address, request, WAIT_S) == Rejected("here")
        eventually(lambda: connection_threads(address) == 0)


def test_connection_closed_by_peer_is_not_reused(
    client: PyroTransport, transport: Transports
) -> None:
    server = transport()
    address = server.listen(ANYWHERE)
    server.serve(lambda request: Done())
    client.call(address, PING, WAIT_S)
    kept = client._pool.take(address)
    assert kept is not None
    client._pool.release(kept)
    server.close()
    assert client._pool.take(address) is None


def test_call_is_retried_once_if_pooled_connection_drops(
    client: PyroTransport, transport: Transports
) -> None:
    """This happens if the peer closes an idle connection just as a request is being sent."""
    seen = threading.Semaphore(0)
    server = transport()
    address = server.listen(ANYWHERE)

    def cut_all() -> None:
        serving = server._daemons[0].transportServer
        # The accept loop holds this lock until it has registered the connection.
        with serving._lock:
            channels = [*serving._served.values()]
        assert channels
        for channel in channels:
            channel.abort()

    cuts = iter([False, True, False])

    def handler(request: Request) -> Message:
        seen.release()
        if next(cuts):
            cut_all()
        return Done()

    server.serve(handler)
    assert client.call(address, PING, WAIT_S) == Done()
    assert client.call(address, PING, WAIT_S) == Done()
    assert [seen.acquire(blocking=False) for _ in range(4)] == [True, True, True, False]


def test_call_is_not_retried_if_new_connection_drops(
    client: PyroTransport, transport: Transports
) -> None:
    seen: list[Request] = []
    server = transport()
    address = server.listen(ANYWHERE)

    def handler(request: Request) -> Message:
        seen.append(request)
        served = server._daemons[0].transportServer
        # The accept loop holds this lock until it has registered the connection.
        with served._lock:
            for channel in served._served.values():
                channel.abort()
        return Done()

    server.serve(handler)
    with pytest.raises(Unreachable, match="closed the connection"):
        client.call(address, PING, WAIT_S)
    assert seen == [PING]


def run_python(script: str, *options: str, **environment: str) -> str:
    """Run a script in a new interpreter, and return its stdout."""
    done = subprocess.run(
        [sys.executable, *options, "-c", script],
        env={**os.environ, "PYTHONPATH": os.pathsep.join(sys.path), **environment},
        capture_output=True,
        text=True,
        timeout=60,
    )
    assert done.returncode == 0, done.stderr
    return done.stdout


@pytest.mark.long
def test_pyro4_is_imported_only_by_pyro_transport() -> None:
    run_python(
        "import sys, map_reduce, map_reduce.dht.transport\n"
        "assert 'Pyro4' not in sys.modules\n"
        "import map_reduce.dht.transport.pyro\n"
        "assert 'Pyro4' in sys.modules\n"
    )


EXCHANGE = """
from map_reduce.messages.identifiers import Address
from map_reduce.messages import BlockRef, BlockChunk, Ping, PutChunk, Request
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.dht.transport.credentials import Token
server, client = PyroTransport(Token(bytes(32))), PyroTransport(Token(bytes(32)))
address = server.listen(Address("127.0.0.1", 0))
server.serve(lambda request: BlockChunk(bytes(1 << 20), 1))
def exchange():
    for body in Ping(), PutChunk(BlockRef("b", 1, b""), 0, bytes(1 << 20)):
        reply = client.call(address, Request("", None, body), 30)
        assert reply == BlockChunk(bytes(1 << 20), 1)
"""


@pytest.mark.long
def test_transport_neither_uses_nor_changes_global_pyro4_settings() -> None:
    run_python(
        "import Pyro4, Pyro4.util, logging\n"
        "Pyro4.config.SERIALIZER = 'pickle'\n"
        "Pyro4.current_context.annotations = {'USER': b'own'}\n"
        "def state():\n"
        "    registries = Pyro4.util._serializers, Pyro4.util._serializers_by_id\n"
        "    context = Pyro4.current_context.to_global()\n"
        "    replaced = [dict(s.__class__.__dict__) for s in Pyro4.util._serializers.values()]\n"
        "    classes = {k: dict(v) for k, v in vars(Pyro4.util.SerializerBase).items()\n"
        "               if type(v) is dict}\n"
        "    level = logging.getLogger('Pyro4').level\n"
        "    return repr((Pyro4.config.asDict(), registries, context, replaced, classes, level))\n"
        "before = state()\n" + EXCHANGE + "exchange()\n"
        "client.close(); server.close()\n"
        "assert state() == before, (before, state())\n",
        "-Werror",
        PYRO_COMPRESSION="true",
        PYRO_MAX_MESSAGE_SIZE="1000",
        PYRO_COMMTIMEOUT="0.000001",
        PYRO_SERVERTYPE="multiplex",
        PYRO_SSL="true",
        PYRO_NATHOST="192.0.2.1",
        PYRO_NATPORT="9",
        PYRO_MAX_RETRIES="5",
    )


@pytest.mark.long
def test_transport_works_in_parent_and_child_after_fork() -> None:
    printed = run_python(
        "import os, sys, warnings\n"
        "warnings.simplefilter('ignore')\n" + EXCHANGE + "exchange()\n"
        "before = client._pool.take(address)\n"
        "client._pool.release(before)\n"
        "child = os.fork()\n"
        "if child == 0:\n"
        "    assert client._pool.take(address) is None\n"
        "for _ in range(20):\n"
        "    exchange()\n"
        "if child == 0:\n"
        "    client.close()\n"
        "    server.close()\n"
        "    os._exit(0)\n"
        "assert os.waitpid(child, 0)[1] == 0\n"
        "kept = client._pool.take(address)\n"
        "assert kept is not None and kept is before, 'the child has cut it'\n"
        "client._pool.release(kept)\n"
        "exchange()\n"
        "client.close(); server.close()\n"
        "print('both')\n"
    )
    assert printed == "both\n"


@pytest.mark.long
def test_plain_pyro4_proxy_can_call_node(transport: Transports, tmp_path: Path) -> None:
    """The proxy uses Pyro4's own TLS support, with our serializer registered in Pyro4."""
    server = transport(Certificates(make_folder(tmp_path / "node")))
    address = server.listen(ANYWHERE)
    server.serve(lambda request: Rejected("to a proxy"))
    client = make_folder(tmp_path / "client", Role.CLIENT)
    script = f"""
import Pyro4, Pyro4.util
from map_reduce.messages import Ping, Request
from map_reduce.dht.transport import wire
from map_reduce.dht.transport.frame_body import (
    HANDSHAKE_HEAD, SERIALIZER_ID, encode_call_prefix, read_handshake, read_result
)
class Opaque(Pyro4.util.SerializerBase):
    serializer_id = SERIALIZER_ID
    def dumps(self, greeting):
        return HANDSHAKE_HEAD + greeting["handshake"].encode()
    def dumpsCall(self, target, method, arguments, named):
        return encode_call_prefix(target, method) + arguments[0]
    def deserializeData(self, data, compressed=False):
        return read_handshake(data) if data[:1] == HANDSHAKE_HEAD else read_result(data)
opaque = Opaque()
Pyro4.util._serializers["opaque"] = Pyro4.util._serializers_by_id[opaque.serializer_id] = opaque
Pyro4.config.SERIALIZER = "opaque"
Pyro4.config.METADATA = False
Pyro4.config.SSL = True
Pyro4.config.SSL_CACERTS = "{client}/authorities.pem"
Pyro4.config.SSL_CLIENTCERT = "{client}/certificate.pem"
Pyro4.config.SSL_CLIENTKEY = "{client}/key.pem"
with Pyro4.Proxy("PYRO:map_reduce@{address}") as proxy:
    proxy._pyroHandshake = "map-reduce/13 control"
    for _ in range(3):
        print(repr(wire.decode_reply(proxy.rpc(wire.encode_request(Request("", None, Ping()))))))
"""
    assert run_python(script) == "Rejected(reason='to a proxy')\n" * 3


def test_handler_error_log_names_sender(
    client: PyroTransport, transport: Transports, caplog: pytest.LogCaptureFixture
) -> None:
    def faulty(request: Request) -> Message:
        raise RuntimeError

    server = transport()
    address = server.listen(ANYWHERE)
    server.serve(faulty)
    sender = Member(Address("127.0.0.1", 4711), 1)
    client.call(address, Request("c", sender, Ping()), WAIT_S)
    client.call(address, PING, WAIT_S)
    assert "answering a Ping from 127.0.0.1:4711 failed" in caplog.text
    assert "answering a Ping from a client failed" in caplog.text


def test_stuck_handler_does_not_block_close(
    client: PyroTransport, transport: Transports, caplog: pytest.LogCaptureFixture
) -> None:
    release, inside = threading.Event(), threading.Event()

    def handler(request: Request) -> Message:
        inside.set()
        release.wait(WAIT_S)
        return Done()

    server = transport(limits=ConnectionLimits(close_s_max=0.05))
    address = server.listen(ANYWHERE)
    server.serve(handler)
    with ThreadPoolExecutor(1) as threads:
        call = threads.submit(client.call, address, PING, WAIT_S)
        assert inside.wait(WAIT_S)
        server.close()
        assert not release.is_set()
        with pytest.raises(Unreachable):
            call.result(WAIT_S)
    assert f"map-reduce {address} control connection from 127.0.0.1: did not stop" in caplog.text
    release.set()


def test_error_names_the_port_that_failed(
    client: PyroTransport, transport: Transports, monkeypatch: pytest.MonkeyPatch
) -> None:
    server = transport()
    address = server.listen(ANYWHERE)
    server.serve(lambda request: Done())
    dial = client._pool.open
    blocked = []

    def dial_through_firewall(to: Address, *arguments: Any) -> Any:
        if to != address:
            blocked.append(to.port)
            raise ConnectionRefusedError
        return dial(to, *arguments)

    monkeypatch.setattr(client._pool, "open", dial_through_firewall)
    with pytest.raises(NotListening) as raised:
        client.call(address, PIECE, WAIT_S)
    assert str(raised.value).startswith(f"{address}: bulk port {blocked[0]} (MR_BULK_PORT)")
    server.close()
    with pytest.raises(NotListening, match=f"{address}: no program listens"):
        client.call(address, PIECE, WAIT_S)
