"""The hint about repeated imports, for scripted reports of the nodes."""

from types import SimpleNamespace

from map_reduce.client.reporting import import_hint
from map_reduce.errors import ClusterError
from map_reduce.messages import RepeatedImports


def test_script_gets_one_hint_that_extends_its_preloaded_modules(monkeypatch):
    modules = "pydantic.main", "pydantic.fields", "a.b", "a.c", "old"
    reports = {"fast": RepeatedImports(), "slow": RepeatedImports(modules=modules, fraction=0.5)}
    costs = SimpleNamespace(has_reported=False, find_repeated=lambda job_id, now: reports[job_id])
    monkeypatch.setattr(import_hint, "IMPORT_COSTS", costs)
    monkeypatch.setenv("MAP_REDUCE_PRELOAD", "old, other")
    session = SimpleNamespace(is_embedded=True)
    before, hint, after = (
        import_hint.take_summary_hint(session, job_id) for job_id in ("fast", "slow", "slow")
    )
    assert before == after == ""
    assert "importing pydantic, a, old." in hint
    assert "set MAP_REDUCE_PRELOAD=old,other,pydantic,a.b,a.c," in hint


def test_hint_describes_the_slowest_of_the_queried_nodes_that_respond():
    def request(number, *_):
        if number == 0:
            raise ClusterError("no response")
        return RepeatedImports(modules=(f"m{number}",), fraction=number / 100)

    count = import_hint.QUERIED_NODES_MAX
    session = SimpleNamespace(
        is_embedded=False,
        check_usable=lambda: None,
        peers=SimpleNamespace(request=request),
        last_members=[SimpleNamespace(address=number) for number in range(count + 1)],
    )
    assert f"add m{count - 1} to each node's" in import_hint.find_import_hint(session, "job")
    session.last_members = []
    assert import_hint.find_import_hint(session, "job") == ""
