"""A URL's password appears in no message and no file."""

import os
import pickle
import re
import subprocess
import sys
import textwrap
import traceback
from urllib.parse import quote

import pytest
import sqlalchemy as sa
from databases import on
from waiting import WAIT_S

from map_reduce import Sql
from map_reduce.errors import ConfigError
from map_reduce.util import environment
from map_reduce.util.sealed_text import seal

WORD = "xyzzy"
"""The part of the password that is the same in all encodings, and is too short for a search."""


def test_sealed_text_can_be_read_only_with_its_key(monkeypatch):
    pickled = pickle.dumps(seal(WORD))
    assert WORD.encode() not in pickled
    assert pickle.loads(pickled).unseal() == WORD
    monkeypatch.setattr(environment, "_received_secrets", {})
    with pytest.raises(ConfigError, match="password is not stored"):
        pickle.loads(pickled).unseal()


@pytest.mark.parametrize(
    "url",
    [
        f"postgresql//u:{WORD}@127.0.0.1/a",
        f"postgresql://u:{WORD}/a",
        f"postgresql://u:a@{WORD}@127.0.0.1/a",
        f"postgresql://u:a@b/{WORD}@127.0.0.1/a",
        f"postgresql://u:a@{WORD}?b@127.0.0.1/a",
        f"postgre://u:{WORD}@127.0.0.1/a",
        f"mssql+pyodbc:///?odbc_connect=PWD%3D{WORD}",
    ],
)
def test_error_for_invalid_url_omits_password(url):
    with pytest.raises(ConfigError) as caught:
        Sql(url, "select 1")
    error = caught.value
    assert WORD not in "".join(traceback.format_exception(error)) + repr(error.__context__)


SCRIPT = """
    import gzip, http.client, json, logging, shutil, sys, traceback
    from map_reduce import Options, ServerInterface, Sql, cli
    from map_reduce.errors import MapReduceError
    from map_reduce.testing import ChaosCluster
    from map_reduce.util.environment import KEY_NAME_PREFIX, known_secrets

    logging.basicConfig(level=logging.DEBUG)
    url, wrong_url = input().split()

    def paid(row):
        with open("calls", "a") as file:
            file.write("x")
        return row

    def receive(page):
        response = page.getresponse()
        data = response.read()
        return gzip.decompress(data) if response.getheader("Content-Encoding") else data

    def print_dashboard(server, jobs):
        address, _, key = server.dashboard().removeprefix("http://").partition("/#")
        page = http.client.HTTPConnection(address)
        page.request("POST", "/enter", key)
        session = {"X-Map-Reduce-Session": json.loads(receive(page))}
        for query in ["jobs", *(f"job/{job.id}" for job in jobs)]:
            page = http.client.HTTPConnection(address)
            page.request("GET", f"/answers/{query}", headers=session)
            print("dashboard:", receive(page))

    def run(server, address):
        source = Sql(url, "select * from t", split_by="id")
        rows = server.read(source, options=Options(cache=True))
        print(source, vars(source), rows, rows.explain())
        assert rows.map(paid, retry=1).to_sql(url, "copy", mode="overwrite") == 2
        failing = [
            lambda: rows.map(lambda row: 1 / 0).to_sql(url, "copy"),
            lambda: rows.map(lambda row: {"id": 0.5}).to_sql(url, "copy"),
            lambda: rows.to_sql(wrong_url, "copy"),
            server.read(Sql(url, "select * from missing")).collect,
            server.read(Sql(wrong_url, "select 1")).collect,
            server.read(Sql(wrong_url, "select 1 as id", split_by="id")).collect,
        ]
        for action in failing:
            try:
                action()
            except MapReduceError as error:
                traceback.print_exc()
                while error is not None:
                    print("failed:", repr(error), vars(error))
                    error = error.__cause__ or error.__context__
            else:
                sys.exit("an action has succeeded")
        jobs = server.history()
        print_dashboard(server, jobs)
        for job in jobs:
            cli.main(["show", job.id, *address])
            cli.main(["show", job.id, "--json", *address])

    if sys.argv[1] == "ring":
        with ChaosCluster(2, keep_data=True) as cluster, cluster.server() as server:
            run(server, ["--address", str(cluster.running[0].address)])
            for node in cluster.running:
                cluster.pause(node)
            shutil.copytree(cluster.log_path.parent, "ring", ignore_dangling_symlinks=True)
            shutil.copy(cluster.log_path, ".")
    else:
        with ServerInterface("embedded", slots=2) as server:
            run(server, [])
    print(*(key.decode() for name, key in known_secrets() if name.startswith(KEY_NAME_PREFIX)))
"""


@pytest.fixture
def url_with_password(db):
    """The URL of a user whose password needs percent-encoding."""
    password = f"{WORD}@/"
    if db.kind == "postgresql":
        db.run(
            "drop role if exists guest", f"create role guest superuser login password '{password}'"
        )
    else:
        db.run(f"create user if not exists guest@localhost identified by '{password}'")
        db.run("grant all on *.* to guest@localhost")
    return sa.make_url(db.url).set(username="guest", password=password)


@on("psycopg", "psycopg2", "pg8000", "mariadb", "mysql")
@pytest.mark.parametrize(("where", "is_parameter"), [("embedded", True), ("ring", False)])
def test_password_is_in_no_output_and_no_file(db, url_with_password, tmp_path, where, is_parameter):
    db.fill("int", [1, 2])
    url = url_with_password.render_as_string(hide_password=False)
    if is_parameter:
        password = quote(url_with_password.password, safe="")
        url = url.replace(f":{password}@", "@") + f"{'&' if '?' in url else '?'}password={password}"
    (tmp_path / "script.py").write_text(textwrap.dedent(SCRIPT))
    folders = {name: str(tmp_path) for name in ("XDG_STATE_HOME", "XDG_CACHE_HOME", "TMPDIR")}
    # A second run has another key, and must still find the cached calls.
    for _ in range(2 if where == "embedded" else 1):
        done = subprocess.run(
            [sys.executable, "script.py", where],
            input=f"{url} {url.replace(WORD, WORD + 'wrong')}",
            cwd=tmp_path,
            env=os.environ | folders,
            capture_output=True,
            text=True,
            timeout=WAIT_S,
        )
        assert done.returncode == 0, done.stderr[-3000:]
        assert WORD not in done.stdout + done.stderr
        assert re.search("dashboard:.*division by zero", done.stdout)
    assert (tmp_path / "calls").read_text() == "xx"
    files = [path for path in tmp_path.rglob("*") if path.is_file()]
    assert [path for path in files if WORD.encode() in path.read_bytes()] == []
    # A job's blocks hold its keys, and are deleted with the job. No journal or other file may.
    keys = done.stdout.splitlines()[-1].encode().split()
    assert len(keys) == 3
    others = [path for path in files if not re.match(r"[0-9a-f]{32,}-\d+-", path.name)]
    assert [path for path in others if any(key in path.read_bytes() for key in keys)] == []
    assert any("history" in str(path.relative_to(tmp_path)) for path in files)
