"""Loads into PostgreSQL beside other tables, other clients, policies and sequences."""

import uuid
from concurrent.futures import ThreadPoolExecutor
from decimal import Decimal

import pytest
import sqlalchemy as sa
from databases import on, on_postgres
from waiting import eventually

from map_reduce.errors import OutputError

pytestmark = pytest.mark.filterwarnings("ignore:Did not recognize type")

on_psycopg = on("psycopg")

OLD = [(1, 10), (2, 20)]
NEW = [(1, 10), (2, 21), (3, 30)]

OVERWRITE = {"mode": "overwrite"}
BY_KEY = {"key": "id"}
MIRROR = OVERWRITE | BY_KEY


def create(db, *statements):
    db.run("create table t (id int primary key, v int unique)")
    db.run("insert into t values (1, 10), (2, 20)", *statements)


def load(server, url, rows, **options):
    rows = [row if isinstance(row, dict) else {"id": row[0], "v": row[1]} for row in rows]
    return server.read(rows).to_sql(url, "t", **options)


def stored(db, table="t"):
    return db.run(f"select * from {table} order by 1")


def make_role(db, *grants):
    """Return the URL of a new role with these privileges."""
    name = f"user_{uuid.uuid4().hex}"
    db.run(
        f"create user {name} password 'secret'",
        *(f"grant {grant} to {name}" for grant in ("all on schema public", *grants)),
    )
    return sa.make_url(db.url).set(username=name, password="secret")


def load_during(server, db, statement, rows, **options):
    """Commit another client's statement while a load waits for it."""
    with ThreadPoolExecutor(1) as threads:
        with db.engine.begin() as other:
            other.exec_driver_sql(statement)
            result = threads.submit(load, server, db.url, rows, **options)
            eventually(lambda: result.done() or db.run("select 1 from pg_locks where not granted"))
        return result.result()


@on_postgres
@pytest.mark.parametrize("action", ["cascade", "set null", "set default"])
def test_overwrite_fails_only_if_it_would_change_another_table(server, db, action):
    create(db, f"create table c (id int references t on delete {action})")
    db.run("insert into c values (null)")
    load(server, db.url, NEW, **OVERWRITE)
    db.run("insert into c values (1)")
    with pytest.raises(OutputError, match=r'table c, which refers.*key= with mode="overwrite"'):
        load(server, db.url, OLD, **OVERWRITE)
    assert (stored(db), stored(db, "c")) == (NEW, [(1,), (None,)])
    load(server, db.url, OLD, **MIRROR)
    assert (stored(db), stored(db, "c")) == (OLD, [(1,), (None,)])


@on_psycopg
@pytest.mark.parametrize("name", ["t", "part", "seen"])
def test_overwrite_protects_partitions_that_the_role_cannot_read(server, db, name):
    db.run(
        "create table t (id int primary key, v int references t on delete cascade) "
        "partition by range (id)",
        "create table part partition of t default",
        "create view seen as select * from t",
        "create function put() returns trigger language plpgsql as "
        "'begin insert into t values (new.*); return new; end'",
        "create trigger put instead of insert on seen for each row execute function put()",
        "create table c (id int references t on delete cascade) partition by range (id)",
        "create table c1 partition of c default",
        "insert into t values (1, null), (2, 1)",
    )
    url = make_role(db, "all on t, part, seen")
    rows = server.read([{"id": 5, "v": None}])
    rows.to_sql(url, name, **OVERWRITE)
    db.run("insert into c values (5)")
    with pytest.raises(OutputError, match="table c1"):
        rows.to_sql(url, name, **OVERWRITE)
    assert (stored(db), stored(db, "c")) == ([(5, None)], [(5,)])


@on_psycopg
def test_overwrite_keeps_a_referring_row_that_is_added_meanwhile(server, db):
    create(db, "create table c (id int references t on delete cascade)")
    with pytest.raises(OutputError, match="table c"):
        load_during(server, db, "insert into c values (1)", NEW, **OVERWRITE)
    assert stored(db, "c") == [(1,)]


@on_psycopg
def test_overwrite_does_not_trust_counters_that_are_off(server, db):
    create(db, "create table c (id int references t on delete cascade)", "insert into c values (1)")
    url = make_role(db, "all on t")
    db.run(f"alter role {url.username} set track_counts = off")
    with pytest.raises(OutputError, match="track_counts"):
        load(server, url, NEW, **OVERWRITE)


@on_postgres
@pytest.mark.parametrize("action", ["cascade", "set null"])
def test_update_fails_only_if_it_would_change_another_table(server, db, action):
    create(db, f"create table c (v int references t (v) on update {action} on delete cascade)")
    db.run("insert into c values (10)")
    load(server, db.url, NEW, **BY_KEY)
    with pytest.raises(OutputError, match="updating 'v' in the table 't' would change rows of"):
        load(server, db.url, [(1, 11)], **BY_KEY)
    assert (stored(db), stored(db, "c")) == (NEW, [(10,)])
    load(server, db.url, [(2, 22)], **MIRROR)
    assert (stored(db), stored(db, "c")) == ([(2, 22)], [])


@on_psycopg
def test_table_that_inherits_from_the_target_is_never_changed(server, db):
    create(db, "create table c () inherits (t)", "create table history () inherits (c)")
    load(server, db.url, OLD, **OVERWRITE)
    history = [(2, 0), (3, 0), (4, 0)]
    db.run("insert into history values (2, 0), (3, 0), (4, 0)")
    load(server, db.url, [(2, 5)], **BY_KEY)
    own = stored(db, "only t")
    assert (2, 5) in own
    for rows, options in ([(4, 5)], BY_KEY), (own, MIRROR), (own, OVERWRITE):
        with pytest.raises(OutputError, match=r"inherit.* by its own name"):
            load(server, db.url, rows, **options)
    assert (stored(db, "only t"), stored(db, "history")) == (own, history)


@on_psycopg
def test_placeholder_id_does_not_exhaust_the_sequence(server, db):
    db.run("create table t (id serial, v int)")
    server.read([{"id": 5}, {"id": 2**31 - 1}]).to_sql(db.url, "t")
    assert db.run("insert into t (v) values (0) returning id") == [(6,)]


@on_psycopg
def test_partitions_are_loaded_by_key(server, db):
    db.run(
        "create table t (id int primary key, v int) partition by range (id)",
        "create table part partition of t default",
        "insert into t values (1, 10), (2, 20), (4, 40)",
    )
    load(server, db.url, NEW, **MIRROR)
    assert stored(db) == NEW


@on_psycopg
@pytest.mark.parametrize("options", [BY_KEY, MIRROR, OVERWRITE], ids=str)
@pytest.mark.parametrize("statement", ["delete from t", "update t set v = -v"])
def test_load_wins_over_a_change_that_it_waits_for(server, db, statement, options):
    create(db)
    load_during(server, db, statement, NEW, **options)
    assert stored(db) == NEW


@on_postgres
def test_key_that_is_inserted_meanwhile_is_updated(server, db):
    create(db)
    load_during(server, db, "insert into t values (3, 0)", NEW, **BY_KEY)
    assert stored(db) == NEW


@on_psycopg
def test_load_by_key_does_not_wait_for_writers_of_other_rows(server, db):
    create(db)
    with db.engine.begin() as other:
        other.exec_driver_sql("insert into t values (4, 40)")
        load(server, db.url, NEW, **BY_KEY)
    assert stored(db) == [*NEW, (4, 40)]


@on_psycopg
@pytest.mark.parametrize("obstacle", ["policy", "trigger"])
@pytest.mark.parametrize(
    ("command", "options", "message"),
    [
        ("update", BY_KEY, "0 of 1 changed rows"),
        ("insert", BY_KEY, "0 of 1 new rows|violates row-level"),
        ("delete", MIRROR, "absent were not deleted"),
        ("delete", OVERWRITE, "old rows were not deleted"),
    ],
)
def test_skipped_row_fails_the_load(server, db, obstacle, command, options, message):
    create(db)
    if obstacle == "policy":
        clause = "with check" if command == "insert" else "using"
        db.run(
            "alter table t enable row level security",
            "create policy anything on t using (true)",
            f"create policy never on t as restrictive for {command} {clause} (false)",
        )
    else:
        db.run(
            "create function skip() returns trigger language plpgsql as 'begin return null; end'",
            f"create trigger skip before {command} on t for each row execute function skip()",
        )
    url = make_role(db, "all on t")
    if (obstacle, options) == ("trigger", OVERWRITE):
        # Without a key, a trigger decides which rows it keeps.
        load(server, url, [(9, 9)], **options)
        assert stored(db) == [*OLD, (9, 9)]
        return
    with pytest.raises(OutputError, match=message):
        load(server, url, NEW[1:], **options)
    assert stored(db) == OLD


@on_postgres
def test_role_loads_its_own_rows_under_row_level_security(server, db):
    create(db, "alter table t enable row level security", "create policy own on t using (id > 1)")
    url = make_role(db, "all on t")
    load(server, url, [(3, 30), {"id": 4}])
    assert stored(db) == [*OLD, (3, 30), (4, None)]
    for options in OVERWRITE, MIRROR:
        load(server, url, NEW[1:], **options)
        assert stored(db) == NEW


@on_psycopg
def test_key_that_matches_several_rows_fails_the_load(server, db):
    db.run(
        "create extension citext",
        "create table t (id citext, v int)",
        "create unique index on t (id text_ops)",
        "insert into t values ('a', 1), ('A', 2)",
    )
    with pytest.raises(OutputError, match="matches several rows"):
        load(server, db.url, [("a", 1)], **BY_KEY)


@on_psycopg
@pytest.mark.parametrize("grant", ["select, update", "select (id), update (v)"])
def test_column_is_written_back_without_the_right_to_insert(server, db, grant):
    create(db)
    load(server, make_role(db, f"{grant} on t"), NEW[:2], **BY_KEY)
    assert stored(db) == NEW[:2]


@on_psycopg
def test_overwrite_needs_no_right_to_select(server, db):
    create(db)
    load(server, make_role(db, "insert, delete on t"), NEW, **OVERWRITE)
    assert stored(db) == NEW


@on_psycopg
def test_only_rows_with_other_bytes_are_written_or_locked(server, db):
    pairs = {
        "json": ('{"a": 1}', '{"a": 2}'),
        "xml": ("<a/>", "<b/>"),
        "point": ("(1,2)", "(1,3)"),
        "numeric": (Decimal("1.0"), Decimal("1.00")),
        "citext": ("a", "A"),
        "float8": (0.0, -0.0),
        "int": (None, 0),
        "code": ("a", None),
        "char(3)": ("a", "b"),
        "float4[]": ([n / 8 for n in range(3000)], [0.5]),
    }
    columns = ", ".join(f'"{kind}" {kind}' for kind in pairs)
    db.run(
        "create extension citext",
        "create domain code as varchar(3)",
        f"create table t (id int primary key, {columns})",
    )
    first = {kind: values[0] for kind, values in pairs.items()}
    load(server, db.url, [{"id": 0, **first}], **BY_KEY)

    def get_version():
        return db.run("select xmin::text, xmax::text, ctid::text from t where id = 0")

    for kind, values in pairs.items():
        version = get_version()
        load(server, db.url, [{"id": 0, **first}, {"id": 1}], **BY_KEY)
        assert get_version() == version, kind
        first[kind] = values[1]
        load(server, db.url, [{"id": 0, kind: values[1]}, {"id": 1}], **BY_KEY)
        assert get_version() != version, kind


@on_psycopg
def test_identical_reload_fires_no_statement_trigger(server, db):
    create(
        db,
        "create function fail() returns trigger language plpgsql as 'begin assert false; end'",
        "create trigger fail before insert or update or delete on t execute function fail()",
    )
    assert load(server, db.url, OLD, **MIRROR) == 2


@on_psycopg
def test_trigger_can_change_an_equal_row(server, db):
    create(
        db,
        "create function total() returns trigger language plpgsql as "
        "'begin update t set v = v + 1 where id = 1; return null; end'",
        "create trigger total after insert on t for each row execute function total()",
    )
    load(server, db.url, NEW, **BY_KEY)
    assert stored(db) == [(1, 11), *NEW[1:]]


@on_psycopg
def test_absent_and_null_keys_free_their_unique_values(server, db):
    db.run(
        "create table t (id int unique, v int unique, note text default 'new')",
        "insert into t values (1, 10, 'old'), (2, 20, 'old'), (null, 30, 'old')",
    )
    load(server, db.url, [(2, 10), (3, 20), (4, 30)], **MIRROR)
    assert stored(db) == [(2, 10, "old"), (3, 20, "new"), (4, 30, "new")]
    load(server, db.url, [], **MIRROR)
    assert stored(db) == []


@on_psycopg
@pytest.mark.parametrize("action", ["no action", "restrict", "cascade", "set null"])
def test_row_can_leave_a_deleted_parent_but_cannot_keep_it(server, db, action):
    db.run(
        f"create table t (id int primary key, v int references t on delete {action})",
        "insert into t values (1, null), (2, 1)",
    )
    for row in (2, 1), (3, 1):
        with pytest.raises(OutputError, match=r"foreign key|refers to a deleted"):
            load(server, db.url, [row], **MIRROR)
    load(server, db.url, [(2, 3), (3, 2)], **MIRROR)
    assert stored(db) == [(2, 3), (3, 2)]


@on_postgres
@pytest.mark.parametrize("options", [{}, BY_KEY], ids=str)
@pytest.mark.parametrize("kind", ["serial", "int generated always as identity"])
def test_sequence_advances_past_the_loaded_ids_and_never_back(server, db, kind, options):
    db.run(f"""create table "It's 5%" (v int, id {kind} primary key)""")
    for given, expected in (1, 2), (7, 8), (5, 9), (10**9, 10**9 + 1), (-1, 10**9 + 2):
        server.read([{"v": 0, "id": given}]).to_sql(db.url, "It's 5%", **options)
        assert db.run("""insert into "It's 5%" default values returning id""") == [(expected,)]


@on_psycopg
@pytest.mark.parametrize(
    ("sequence", "default", "given", "expected"),
    [
        ("increment -1", "nextval('s')", -5, -6),
        ("increment 10", "nextval('s')", 500_005, 500_011),
        ("maxvalue 99", "nextval('s')", 100, 1),
        ("", "nextval('s') * 1000", 500, 1000),
    ],
)
def test_sequence_keeps_its_own_rules(server, db, sequence, default, given, expected):
    db.run(f"create sequence s {sequence}", f"create table t (id int default {default}, v int)")
    load(server, db.url, [(given, 0), (None, 0)])
    assert db.run("insert into t default values returning id") == [(expected,)]


@on_psycopg
@pytest.mark.parametrize(("grant", "expected"), [("usage", 50_001), ("select", 1), (None, 1)])
def test_sequence_advances_as_far_as_the_role_can_move_it(server, db, caplog, grant, expected):
    db.run("create table t (id serial, v int)")
    grants = [f"{grant} on t_id_seq"] if grant else []
    load(server, make_role(db, "insert on t", *grants), [(50_000, 0)])
    assert db.run("select nextval('t_id_seq')") == [(expected,)]
    assert ("Grant this role UPDATE" in caplog.text) == (grant == "select")
