"""Fixtures for transport tests: raw clients, fake servers, nodes and a deserialization detector."""

from __future__ import annotations

import contextlib
import json
import marshal
import pickle
import socket
import sys
import zlib
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import cloudpickle
import pytest
import serpent
from raw_pyro import TOKEN, WAIT_S, Node, RawClient, Transports

from map_reduce.dht.transport.credentials import Credentials
from map_reduce.dht.transport.pyro import PyroTransport
from map_reduce.messages.identifiers import Address


@pytest.fixture
def raw_clients() -> Iterator[Callable[[Address], RawClient]]:
    """A factory for raw clients, which are closed on teardown."""
    with contextlib.ExitStack() as stack:

        def make(address: Address) -> RawClient:
            raw_client = RawClient(address)
            stack.callback(raw_client.close)
            return raw_client

        yield make


@pytest.fixture
def impostor() -> Iterator[Callable[[Callable[[socket.socket], None]], Address]]:
    """A factory that runs a connection handler as a fake server, and returns its address."""
    with contextlib.ExitStack() as stack:

        def start(behave: Callable[[socket.socket], None]) -> Address:
            listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
            listener.settimeout(WAIT_S)
            threads = stack.enter_context(ThreadPoolExecutor(8))
            made: list[socket.socket] = []

            def one(sock: socket.socket) -> None:
                with sock, contextlib.suppress(OSError):
                    sock.settimeout(WAIT_S)
                    behave(sock)

            def accept() -> None:
                with contextlib.suppress(OSError):
                    while True:
                        made.append(listener.accept()[0])
                        threads.submit(one, made[-1])

            def stop() -> None:
                with contextlib.suppress(OSError):
                    listener.shutdown(socket.SHUT_RDWR)
                accepting.result()
                for sock in made:
                    with contextlib.suppress(OSError):
                        sock.shutdown(socket.SHUT_RDWR)

            accepting = threads.submit(accept)
            stack.callback(stop)
            return Address(*listener.getsockname())

        yield start


@pytest.fixture
def transport() -> Iterator[Callable[..., PyroTransport]]:
    """A factory for transports, which are closed on teardown."""
    with contextlib.ExitStack() as stack:

        def make(credentials: Credentials = TOKEN, **settings: Any) -> PyroTransport:
            made = PyroTransport(credentials, **settings)
            stack.callback(made.close)
            return made

        yield make


@pytest.fixture
def node() -> Iterator[Node]:
    node = Node()
    yield node
    node.pause.set()
    node.transport.close()


@pytest.fixture
def client(transport: Transports) -> PyroTransport:
    return transport()


@pytest.fixture
def trap(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Record every use of a Pyro4-supported deserializer, in the node or in the client."""
    sprung: list[str] = []

    def set_trap(module: object, name: str) -> None:
        original = getattr(module, name)

        def trapped(*args: object, **kwargs: object) -> object:
            caller = sys._getframe(1).f_globals["__name__"]
            if not caller.startswith("importlib"):  # importlib loads bytecode with marshal.
                sprung.append(f"{caller}: {module}.{name}")
            return original(*args, **kwargs)

        monkeypatch.setattr(module, name, trapped)

    for module, name in [
        (pickle, "loads"),
        (marshal, "loads"),
        (cloudpickle, "loads"),
        (serpent, "loads"),
        (json, "loads"),
        (zlib, "decompress"),
        (zlib, "decompressobj"),
    ]:
        set_trap(module, name)
    yield sprung
    assert sprung == []
