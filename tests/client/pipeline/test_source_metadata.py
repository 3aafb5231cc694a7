"""Saved Parquet files keep the input's map types and metadata, in unchanged columns."""

from __future__ import annotations

import json

import pytest

from map_reduce import Parquet, reducers

pa = pytest.importorskip("pyarrow")
parquet = pytest.importorskip("pyarrow.parquet")

pytestmark = pytest.mark.filterwarnings("error::map_reduce.errors.MapReduceWarning")

TAGS = pa.map_(pa.string(), pa.string())
UNIT = {b"unit": b"m"}
WKB = {b"ARROW:extension:name": b"geoarrow.wkb", b"ARROW:extension:metadata": b"{}"}
POINTS = {"encoding": "WKB", "geometry_types": ["Point"], "crs": {"id": 3857}}


def write_places(path, entries=None, **changes):
    column = {**POINTS, "bbox": [0, 0, 9, 9], "covering": {"bbox": {"xmin": ["box", "xmin"]}}}
    geo = {"version": "1.1.0", "primary_column": "shape", "columns": {"shape": column | changes}}
    fields = [
        pa.field("id", pa.int32()),
        pa.field("height", pa.float64(), metadata=UNIT),
        pa.field("shape", pa.binary(), metadata=WKB),
        pa.field("box", pa.struct([("xmin", pa.float64())])),
    ]
    rows = [{"id": n, "height": n / 2, "shape": b"\1", "box": {"xmin": 0.0}} for n in range(4)]
    metadata = {"geo": json.dumps(geo), "license": "CC0", **(entries or {})}
    parquet.write_table(pa.Table.from_pylist(rows, pa.schema(fields, metadata)), path)
    return Parquet(path)


def save(rows, folder, **options):
    """Save the rows, and return the schema of the last file."""
    return parquet.read_schema(rows.save(folder / "out", "parquet", **options)[-1])


def read_geo(schema):
    return json.loads(schema.metadata[b"geo"])


@pytest.fixture
def places(server, tmp_path):
    return server.read(write_places(tmp_path / "places.parquet"))


@pytest.mark.parametrize(
    ("change", "options"),
    [
        (lambda rows: rows.filter(lambda row: row["id"]), {}),
        (lambda rows: rows.filter(lambda row: False), {}),
        (lambda rows: rows.sort("height").limit(2), {"single_file": True}),
        (lambda rows: rows.assign(odd=lambda row: row["id"] % 2), {"partition_by": "odd"}),
        (lambda rows: rows.with_column("text", str, "id"), {"rows_per_file": 1}),
        (lambda rows: rows.start(), {}),
        (lambda rows: rows.start(save_as="parquet"), {}),
        (lambda rows: rows.concat(rows), {}),
        (lambda rows: rows.join(rows.select("id", n="id"), "id", merge=True), {}),
    ],
)
def test_unchanged_columns_keep_their_metadata(places, tmp_path, change, options):
    schema = save(change(places), tmp_path, **options)
    covering = {"bbox": {"xmin": ["box", "xmin"]}}
    assert read_geo(schema)["columns"] == {"shape": {**POINTS, "covering": covering}}
    assert schema.metadata[b"license"] == b"CC0"
    assert schema.field("height").metadata == UNIT
    assert schema.field("shape").metadata == WKB


@pytest.mark.workers
def test_workers_write_the_metadata(places, tmp_path):
    assert read_geo(save(places, tmp_path))["primary_column"] == "shape"


def test_renamed_geometry_is_described_under_its_new_name(places, tmp_path):
    geo = read_geo(save(places.rename(shape="place").drop("box"), tmp_path))
    assert geo == {"version": "1.1.0", "primary_column": "place", "columns": {"place": POINTS}}


def test_dropped_geometry_is_not_described(places, tmp_path):
    assert save(places.drop("shape"), tmp_path).metadata == {b"license": b"CC0"}


def test_aggregate_has_no_metadata_and_no_warning(places, tmp_path):
    schema = save(places.aggregate("id", height=("height", reducers.mean)), tmp_path)
    assert not schema.metadata


def test_combined_files_lose_their_differing_geometry_types(server, tmp_path):
    write_places(tmp_path / "a.parquet")
    write_places(tmp_path / "b.parquet", geometry_types=["Polygon"], bbox=[20, 20, 30, 30])
    schema = save(server.read(Parquet(tmp_path / "*.parquet")), tmp_path, single_file=True)
    geometry = read_geo(schema)["columns"]["shape"]
    assert geometry["geometry_types"] == []
    assert "bbox" not in geometry


def test_metadata_on_which_files_disagree_is_dropped(server, tmp_path):
    write_places(tmp_path / "a.parquet")
    write_places(tmp_path / "b.parquet", {"license": "MIT"}, crs={"id": 4326})
    assert not save(server.read(Parquet(tmp_path / "*.parquet")), tmp_path).metadata


def test_entry_about_a_dropped_column_is_dropped(server, tmp_path):
    rows = server.read(write_places(tmp_path / "a.parquet", {"sorted_by": "height"}))
    assert b"sorted_by" not in save(rows.drop("height"), tmp_path).metadata


def test_map_step_drops_metadata(places, tmp_path):
    assert not save(places.map(dict), tmp_path).metadata


def test_replaced_geometry_is_not_described(places, tmp_path):
    schema = save(places.assign(shape=lambda row: b"\2"), tmp_path)
    assert b"geo" not in schema.metadata
    assert not schema.field("shape").metadata


def test_routine_metadata_is_dropped_silently(server, tmp_path):
    field = pa.field("id", pa.int64(), metadata={"PARQUET:field_id": "1"})
    entries = {"pandas": "{}", "org.apache.spark.version": "4.0.0", "writer.model.name": "avro"}
    parquet.write_table(pa.table([[1]], schema=pa.schema([field], entries)), tmp_path / "a.parquet")
    rows = server.read(Parquet(tmp_path / "a.parquet"))
    assert not save(rows, tmp_path).metadata
    assert not save(rows.map(dict), tmp_path, mode="overwrite").metadata


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (TAGS, [("env", "prod")]),
        (TAGS, []),
        (pa.map_(pa.string(), pa.int32()), [("n", 1)]),
        (pa.list_(pa.struct([("inner", TAGS)])), [{"inner": [("env", "prod")]}]),
    ],
)
@pytest.mark.long
def test_assign_keeps_the_type_of_a_map(server, tmp_path, kind, value):
    parquet.write_table(pa.table({"tags": pa.array([value], kind)}), tmp_path / "a.parquet")
    rows = server.read(Parquet(tmp_path / "a.parquet"))
    assert "map<" in str(save(rows.assign(n=len), tmp_path).field("tags").type)


def test_function_can_rebuild_a_map(server, tmp_path):
    rows = server.read(pa.table({"tags": pa.array([[("env", "prod")]], TAGS)}))

    def build(table):
        maps = [dict(pairs) for pairs in table["tags"].to_pylist()]
        return pa.table({"tags": pa.array(maps, TAGS)})

    built = rows.map(dict).map_batches(build, format="arrow")
    assert save(built, tmp_path).field("tags").type == TAGS


def test_geometry_types_are_kept_only_if_every_subset_of_the_rows_has_them(server, tmp_path):
    places = write_places(tmp_path / "a.parquet", geometry_types=["Point", "Polygon"])
    schema = save(server.read(places), tmp_path)
    assert read_geo(schema)["columns"]["shape"]["geometry_types"] == []


def test_entry_survives_a_dropped_column_whose_name_is_only_part_of_a_word(server, tmp_path):
    places = write_places(tmp_path / "a.parquet", {"note": "valid identity"})
    schema = save(server.read(places).drop("id"), tmp_path)
    assert schema.metadata[b"note"] == b"valid identity"


def test_side_that_only_selects_rows_does_not_affect_the_metadata(server, places, tmp_path):
    other = server.read(write_places(tmp_path / "b.parquet", {"license": "MIT"}))
    assert save(places.join(other, "id", "semi"), tmp_path).metadata[b"license"] == b"CC0"
