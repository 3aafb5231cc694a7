"""The resolver's cache and limits, with fake threads, a fake clock and a fake DNS."""

from functools import partial
from types import SimpleNamespace

import pytest

from map_reduce.dht.transport import resolver
from map_reduce.dht.transport.resolver import CACHE_S, LOOKUPS_MAX, Resolver


class Dns:
    """Replaces the resolver's environment. Lookups stay pending until ``finish`` is called."""

    def __init__(self, monkeypatch):
        self.now_s = 1000.0
        self.pending, self.waits, self.errors = [], [], {}
        self.resolver = Resolver()
        threads = SimpleNamespace(Thread=self.thread, Event=self.event)
        monkeypatch.setattr(resolver, "threading", threads)
        monkeypatch.setattr(resolver, "time", SimpleNamespace(monotonic=lambda: self.now_s))
        monkeypatch.setattr(resolver, "resolve_host", self.resolve)

    def thread(self, target, args, name, daemon):
        assert daemon, "a stuck lookup must not block the exit"
        return SimpleNamespace(start=lambda: self.pending.append(partial(target, *args)))

    def event(self):
        flag = []
        return SimpleNamespace(
            set=lambda: flag.append(True),
            is_set=lambda: bool(flag),
            wait=lambda timeout_s: self.waits.append(timeout_s) or bool(flag),
        )

    def resolve(self, host):
        if host in self.errors:
            raise self.errors[host]
        return (f"address of {host}",)

    def finish(self):
        while self.pending:
            self.pending.pop()()

    def ask(self, host, timeout_s=2.0):
        """Return the host's addresses, or None after a timeout."""
        try:
            return self.resolver.addresses(host, self.now_s + timeout_s)
        except TimeoutError:
            return None


@pytest.fixture
def dns(monkeypatch):
    return Dns(monkeypatch)


def test_callers_share_pending_lookup_and_wait_until_their_deadlines(dns):
    for timeout_s in (2.0, 0.5, -1.0):
        assert dns.ask("a", timeout_s) is None
        dns.now_s += 2 * CACHE_S
    assert (len(dns.pending), dns.waits) == (1, [2.0, 0.5, 0.0])


def test_result_is_cached_from_end_of_lookup_until_it_expires(dns):
    for _ in range(2):
        assert dns.ask("a") is None
        dns.now_s += 5
        dns.finish()
        dns.now_s += CACHE_S
        assert (dns.ask("a"), dns.pending) == (("address of a",), [])
        dns.now_s += 0.5


def test_concurrent_lookups_are_limited_and_failed_ones_free_their_slots(dns):
    dns.ask("cached")
    dns.finish()
    for error in (OSError("unknown"), UnicodeError("too long"), OSError("again")):
        hosts = [f"{error}-{number}" for number in range(LOOKUPS_MAX + 1)]
        dns.errors = dict.fromkeys(hosts, error)
        assert not any(map(dns.ask, hosts))
        assert len(dns.pending) == LOOKUPS_MAX
        assert dns.ask("cached") == ("address of cached",)
        dns.finish()
        with pytest.raises(OSError, match=rf"has no address \({error}\)"):
            dns.ask(hosts[0])


def test_full_cache_evicts_name_that_was_resolved_longest_ago(dns, monkeypatch):
    monkeypatch.setattr(resolver, "CACHED_NAMES_MAX", 3)
    for host, pause_s in (("a", CACHE_S + 1), ("b", 0), ("a", 0), ("c", 0), ("d", 0)):
        dns.ask(host)
        dns.finish()
        dns.now_s += pause_s
    assert [host for host in "acdb" if dns.ask(host)] == ["a", "c", "d"]


def test_ip_addresses_and_localhost_need_no_lookup(dns):
    assert dns.ask("localhost") == ("127.0.0.1", "::1")
    assert (dns.ask("127.0.0.2"), dns.ask("::1"), dns.pending) == (("127.0.0.2",), ("::1",), [])
