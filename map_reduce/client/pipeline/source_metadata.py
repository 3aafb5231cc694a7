"""Carries the metadata of Parquet and Arrow inputs into saved Parquet files.

Metadata is kept only if it is still true. ``known_columns.py`` determines which of the input's
columns are in the result unchanged, and under which names::

    a field's metadata     is kept with its column
    GeoParquet's ``geo``   is rebuilt for the kept columns, without the bounding boxes of files
    any other entry        is kept if all files agree on it, and it mentions no other column

This module is imported only when a pipeline with such an input saves Parquet.
"""

from __future__ import annotations

import json
import re
from collections import defaultdict
from typing import Any, NamedTuple, cast

import pyarrow as pa

from map_reduce.client.pipeline import steps
from map_reduce.client.pipeline.planning.known_columns import find_table_schema, union_schemas
from map_reduce.client.pipeline.source_columns import iter_arrow_schemas
from map_reduce.client.pipeline.sources import PipelineSource
from map_reduce.util.column_names import find_name
from map_reduce.util.schema import UNKNOWN, Column, Schema, SchemaWithMetadata

Metadata = dict[bytes, bytes]

_GEO = b"geo"

_ROUTINE_KEY = re.compile(
    rb"(pandas|r|huggingface|content_defined_chunking|ARROW:schema)$|_pl_|__char_varchar|"
    rb"(map_reduce|org\.apache|com\.databricks|spark|delta|iceberg|hoodie|parquet|avro|thrift|pig|"
    rb"hive|drill|presto|trino|duckdb|polars|gdal|writer)[.:_]",
    re.IGNORECASE,
)
"""Matches the keys that programs add on their own, which describe the writer or repeat the schema.

Such entries are not kept.
"""


class _Origin(NamedTuple):
    """A column of an input file.

    Attributes:
        geometry: the column's entry in the GeoParquet metadata, or {} if it has none.
    """

    field: Any
    geometry: dict[str, Any]

    @property
    def identity(self) -> bytes:
        """A value that is equal for columns whose rows can be combined under the same metadata."""
        shared = {**self.geometry, "bbox": None, "geometry_types": None}
        metadata = sorted(self.field.metadata.items())
        return repr((self.field.name, metadata, json.dumps(shared, sort_keys=True))).encode()


class _InputFile(NamedTuple):
    """The columns and metadata of an input file. ``entries`` omits ``geo`` and routine entries."""

    columns: list[_Origin]
    entries: Metadata
    geo: dict[str, Any]

    @property
    def has_metadata(self) -> bool:
        return bool(self.entries or any(one.geometry or one.field.metadata for one in self.columns))


def find_source_metadata(last: steps.Step) -> SourceMetadata | None:
    """Return the metadata for saving a step's rows, or None if the inputs have none."""
    ordered = _list_steps_with_columns(last)
    sources = cast("list[PipelineSource]", steps.list_sources(ordered))
    remaining = {source: map(_parse_schema, iter_arrow_schemas(source.data)) for source in sources}
    files: dict[PipelineSource, list[_InputFile]] = {source: [] for source in sources}
    # Most inputs have no metadata, so inspect only the first file of each.
    for source, found in remaining.items():
        if first := next(found, None):
            files[source].append(first)
    if not any(file.has_metadata for own in files.values() for file in own):
        return None
    for source, found in remaining.items():
        files[source] += found
    return SourceMetadata(ordered, files)


class SourceMetadata:
    """Decides which metadata a saved table keeps.

    Args:
        ordered: the steps that provide the table's columns, in topological order.
        files: the files of each source.
    """

    def __init__(
        self, ordered: list[steps.Step], files: dict[PipelineSource, list[_InputFile]]
    ) -> None:
        self._files = [file for own in files.values() for file in own]
        origins: defaultdict[bytes, list[_Origin]] = defaultdict(list)
        for file in self._files:
            for origin in file.columns:
                origins[origin.identity].append(origin)
        # Maps the name of each unchanged column in the result to that column in all input files.
        self._kept: dict[str, list[_Origin]] = {
            str(column.name): origins[column.arrow]
            for column in _trace_columns(ordered, files).columns
            if column.arrow in origins
        }
        identities = {own[0].identity for own in self._kept.values()}
        # An entry about a whole table does not apply to an aggregate of that table.
        is_aggregated = any(isinstance(step, steps.ReduceStep) for step in ordered)
        self._copied_files = [
            file
            for file in self._files
            if not is_aggregated and any(one.identity in identities for one in file.columns)
        ]
        self._entries = self._choose_entries()

    def annotate(self, schema: Schema) -> Schema:
        """Return the schema together with the metadata that the saved files keep."""
        fields = [own[0].field.with_name(name) for name, own in self._kept.items()]
        fields = [field for field in fields if field.metadata]
        entries = self._entries | self._build_geo()
        if not (fields or entries):
            return schema
        return SchemaWithMetadata(schema.columns, bytes(pa.schema(fields, entries).serialize()))

    def _choose_entries(self) -> Metadata:
        """Return the entries on which all files agree, unless they mention a lost column."""
        files = self._copied_files
        unchanged = {name for name, own in self._kept.items() if own[0].field.name == name}
        lost = {one.field.name for file in files for one in file.columns} - unchanged
        return {
            key: value
            for file in files[:1]
            for key, value in file.entries.items()
            if all(other.entries.get(key) == value for other in files)
            and not any(_mentions(key + b" " + value, name) for name in lost)
        }

    def _build_geo(self) -> Metadata:
        """Return the GeoParquet metadata for the kept geometry columns, if there are any."""
        new_names = {own[0].field.name: name for name, own in reversed(self._kept.items())}
        columns = {
            name: _describe_geometry(own, new_names)
            for name, own in self._kept.items()
            if own[0].geometry
        }
        if not columns:
            return {}
        geo = next(file.geo for file in self._files if file.geo)
        primary = new_names.get(geo.get("primary_column"))
        if primary not in columns:
            primary = next(iter(columns))
        return {_GEO: json.dumps({**geo, "primary_column": primary, "columns": columns}).encode()}


def _list_steps_with_columns(last: steps.Step) -> list[steps.Step]:
    """Return the steps up to ``last``, without those that only select rows in a join."""
    ordered = steps.topological_order(last)
    used = {last}
    for step in reversed(ordered):
        if step in used:
            used.update(step.inputs[:1] if step.join_kind in ("semi", "anti") else step.inputs)
    return [step for step in ordered if step in used]


def _parse_schema(schema: Any) -> _InputFile:
    entries = _without_routine_entries(schema.metadata)
    geo = _parse_geo(entries.get(_GEO, b""))
    if geo:
        del entries[_GEO]
    columns = [
        _Origin(
            field.with_metadata(_without_routine_entries(field.metadata)),
            geo.get("columns", {}).get(field.name, {}),
        )
        for field in schema
    ]
    return _InputFile(columns, entries, geo)


def _without_routine_entries(metadata: Metadata | None) -> Metadata:
    metadata = metadata or {}
    # The values of pandas' extension types are converted, so the storage type no longer applies.
    if metadata.get(b"ARROW:extension:name", b"").startswith(b"pandas."):
        return {}
    return {key: value for key, value in metadata.items() if not _ROUTINE_KEY.match(key)}


def _parse_geo(text: bytes) -> dict[str, Any]:
    """Parse GeoParquet metadata. Return {} if the text has another structure."""
    try:
        geo = json.loads(text)
        is_valid = all(isinstance(column, dict) for column in geo["columns"].values())
    except (ValueError, TypeError, KeyError, AttributeError):
        return {}
    return geo if is_valid else {}


def _trace_columns(
    ordered: list[steps.Step], files: dict[PipelineSource, list[_InputFile]]
) -> Schema:
    """Return the result's columns, with the identity of each unchanged column as its ``arrow``.

    Schema inference copies that field wherever a column's values are copied, and clears it
    otherwise.
    """
    known = {
        step: union_schemas([_label_columns(source, files[source]) for source in sources])
        for step in ordered
        if (sources := cast("list[PipelineSource]", steps.list_sources([step])))
    }
    return find_table_schema(ordered[-1], known)


def _label_columns(source: PipelineSource, files: list[_InputFile]) -> Schema:
    if not files:
        return source.schema(with_types=False)
    if getattr(source.data, "batches", False):
        return UNKNOWN
    schemas = [
        Schema(tuple(Column(one.field.name, arrow=one.identity) for one in file.columns))
        for file in files
    ]
    stored = union_schemas(schemas).by_name
    # The source can select columns, in any spelling, and can add columns from folder names.
    names = source.schema(with_types=False).names
    found = (stored.get(find_name(name, stored), Column(name)) for name in names)
    return Schema(
        tuple(Column(name, arrow=one.arrow) for name, one in zip(names, found, strict=True))
    )


def _describe_geometry(origins: list[_Origin], new_names: dict[str, str]) -> dict[str, Any]:
    """Return a geometry column's metadata, in a form that is true for any subset of its rows."""
    geometry = dict(origins[0].geometry)
    geometry.pop("bbox", None)
    kinds = geometry.get("geometry_types", [])
    # The list must be exact, and an empty list means that the types are unknown.
    if len(kinds) > 1 or any(one.geometry.get("geometry_types", []) != kinds for one in origins):
        geometry["geometry_types"] = []
    # A covering refers to the fields of another column, which has each row's bounding box.
    paths = geometry.pop("covering", {}).get("bbox", {})
    if paths and all(path[0] in new_names for path in paths.values()):
        renamed = {edge: [new_names[path[0]], *path[1:]] for edge, path in paths.items()}
        geometry["covering"] = {"bbox": renamed}
    return geometry


def _mentions(text: bytes, name: str) -> bool:
    """Return whether a column name occurs in the text, other than as part of a longer word."""
    word = re.escape(name.encode())
    return re.search(rb"(?<![^\W_])%s(?![^\W_])" % word, text) is not None
