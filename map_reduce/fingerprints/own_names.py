"""Spells this library's own functions, classes and modules in cache keys.

A key must not depend on where our code is, because users would repeat paid calls after every move.
So a definition is identified by its name alone. Earlier releases also put its module into their
keys, and the tables here preserve those spellings. Never edit them: they record existing keys, not
today's layout, and a new name needs no entry.
"""

from __future__ import annotations

from map_reduce.pickling.ownership import THIS_LIBRARY

_PUBLIC_MODULES = {
    name: name
    for name in (
        *("cli", "counters", "engines", "errors", "maps", "reducers", "server.configs", "testing"),
        *("client.cluster.findings", "client.cluster.health", "client.cluster.jobs"),
        *("client.explain", "client.history", "client.inputs", "client.pipeline.estimate"),
        *("client.progress", "client.results.bad_records", "client.server_interface"),
        *("mrjob", "mrjob.cat", "mrjob.compat", "mrjob.conf", "mrjob.job", "mrjob.parse"),
        *("mrjob.protocol", "mrjob.py2", "mrjob.step", "mrjob.util", "util.native"),
    )
} | {
    "client.executors.executor": "client.items.executor",
    "client.executors.pool": "client.items.pool",
}
"""The spelling of each module that programs import by its path. Such a module cannot move."""

_NAMES_BY_SPELLING = {
    "calls": "Retry",
    "cli.expressions": "Inline Notation",
    "cli.query_steps": (
        "AwaitedWithRecordKey HalfOfPairs ItemsOf KeyAndValue NumeralsInOrder "
        "WithNumber WithRecordKey counted_in_total counted_pair in_total key_of row_as_pair "
        "summed_pair value_of without_key"
    ),
    "client.handle": "JobHandle",
    "client.history.logs": "LogLine",
    "client.history.records": "JobRecord",
    "client.inputs.dataset": "Dataset",
    "client.pipeline.collection": "Pipeline",
    "client.pipeline.handle": "PipelineHandle",
    "client.pool": "Pool",
    "execution.batches": "MapArguments UnreadableInput",
    "execution.calls.function": "FailedItem",
    "execution.calls.invocation": "CallTimeoutError",
    "execution.map.collectors.postponing": "Uncombined",
    "execution.pipeline.content_paths": (
        "digest_contents place_copies place_unique_item remove_position"
    ),
    "execution.pipeline.equal_items": (
        "Occurrence TakeAnswer drop_position hand_out join_questions make_question split_answers"
    ),
    "execution.pipeline.folding": "with_one_key",
    "execution.pipeline.fragments": "Fragment",
    "execution.pipeline.frames": "FrameRecord",
    "execution.pipeline.group_deferral": "DeferredItem",
    "execution.pipeline.group_functions": "OnGroupFrames OnGroups",
    "execution.pipeline.later_steps": "Deferred",
    "execution.pipeline.merged_rows": "MergeRows",
    "execution.pipeline.narrow_rows": "DropColumns",
    "execution.pipeline.packing": "PackedItems unpack_items",
    "execution.pipeline.pair_functions": "FoldValues MapValue",
    "execution.pipeline.placed_items": "MarkPlace PlacedKey make_batch place_by_key place_pair",
    "execution.pipeline.receipts": "load_signature",
    "execution.pipeline.rows": (
        "AssignColumns DeclareColumn DirectedKey GroupAsRow KeyAndValues RenameColumns "
        "SelectColumns WithoutColumns"
    ),
    "execution.pipeline.side_columns": "_NotedNames",
    "execution.pipeline.spreading": "await_with await_with_lists call_with call_with_lists",
    "execution.placed": "FromFailedBatch Placed without_place",
    "execution.places": "InputPlaces",
    "execution.seeding": "HarmlessSeeder SeededReduce Seeder",
    "execution.shuffle.disk_list": "DiskListValues DiskValues",
    "execution.steps": "StepLabel",
    "files": (
        "Csv Excel Files JsonArray JsonLines Parquet TableOfAnyKind TextRecords WholeFiles "
        "_RedactedPaths"
    ),
    "job": "Cache Job Options Skip",
    "mrjob.runner": "MRJobRunner",
    "pickling.arrays": "load_storage",
    "pickling.broadcast": "Broadcast BroadcastDict load_broadcast",
    "pickling.buffers": "load_global load_nested",
    "pickling.classes": "make_by_package make_class make_enum",
    "pickling.ctypes_objects": "fill_library make_library set_signature",
    "pickling.exceptions": "restore restore_own",
    "pickling.installed_constants": "load_family",
    "pickling.managers": "load_proxy",
    "pickling.markers": "load_instance load_object",
    "pickling.memmap_references": "map_array",
    "pickling.memmaps": "load_copy",
    "pickling.numba_functions": "make_dispatcher",
    "pickling.objects": "fill_object make_object make_row",
    "pickling.pickler": "DeferredCall",
    "pickling.rebuild": (
        "FileCopy add_entries add_module_aliases begin_class call_setter fill_alias fill_cell "
        "fill_class fill_function fill_main fill_weak fill_with_attributes find_declared_class "
        "find_or_define find_original get_global import_namespace load_singleton main_namespace "
        "make_alias make_cell make_context_variable make_function make_generic_alias make_module "
        "make_new_type make_numpy_generator make_seeded_generator make_struct make_type_parameter "
        "make_weak_reference note_lost_seed register_codecs register_implementations "
        "register_subclasses run_statement set_plain_attributes set_signal_handlers"
    ),
    "pickling.relative_paths": "_Watched",
    "pickling.shared_views": "load_read_only",
    "pickling.skipped_records": "SkippedRecord",
    "pickling.unsent": "UnsentValue UnsentValueError",
    "pickling.working_folder": "_TrackedChdir",
    "pipeline.plan": "OnFrames OnTypedFrames ResultRule drop_contents drop_key keep_batch",
    "pipeline.tasks.sorting": "PositionedKey",
    "readers.frames": "DataFrameRows RowsWithBadRecords rows_of",
    "readers.placeholders": "InvalidTime PandasValue pandas_value",
    "readers.text.lines": "Undecodable",
    "reducers.decimal_runs": "DecimalRun WrittenRun",
    "reducers.deviation": "_MomentsPart _Stdev",
    "reducers.dicts": "_DictPart _DictReducer as_reducer",
    "reducers.figures": "AggregateIncludingNone Figure FiguresReducer _FiguresPart",
    "reducers.number_types": "StackedVectors",
    "reducers.quantiles": "Quantile _Median quantile",
    "reducers.ready_made": (
        "Left Part Reducer _Collect _Count _CountDistinct _CountPart _Distinct _DistinctPart "
        "_First _Last _Max _Mean _Min _Nan _Sum _Top _TopPart _Total _TotalPart bottom named top"
    ),
    "source": "Source",
    "sql.batches": "Receipt",
    "sql.database": "Database",
    "sql.failures": "ReadError StagingError",
    "sql.inference": "Summary",
    "sql.reading": "Query Range",
    "sql.source": "Sql",
    "sql.sqlite_file": "SqliteFile",
    "sql.stored_values": "DecimalNan FloatNan JsonNumber JsonString",
    "sql.values": "UnfitValue",
    "testing.cluster": "ChaosCluster ChaosNode",
    "testing.jobs": "ChaosRun run_under_chaos",
    "testing.sequential_run": "sequential",
    "testing.simulated_run": "Simulated simulate",
    "util.column_names": "AnySpellingRow",
    "util.ordering": "IncomparableError Ranked",
    "util.schema": "Column Schema SchemaWithMetadata",
    "util.sealed_text": "SealedText",
    "util.user_warnings": "warn",
    "util.written_numbers": "DecimalMarkError",
    "workers.per_worker": "PerWorker per_worker",
    "writers.arrow_rows": "ArrowRows _from_stream",
    "writers.csv_results": "_ShapedLine",
    "writers.file_limits": "FileLimits",
    "writers.item_columns": "ItemColumns unpack_columns",
    "writers.packed_cells": "PackedCells",
}
"""The definitions in private modules that the keys of releases up to 0.11.0 can contain."""

_SPELLINGS = {
    name: spelling for spelling, names in _NAMES_BY_SPELLING.items() for name in names.split()
}


def spell_module(module: str, qualname: str = "") -> str:
    """Return the module name that a cache key contains for a definition, or for a module itself.

    The modules of users and of other packages keep their real names.
    """
    package, _, path = module.partition(".")
    if package != THIS_LIBRARY:
        return module
    spelling = _PUBLIC_MODULES.get(path) or _SPELLINGS.get(qualname.partition(".")[0])
    return package if spelling is None else f"{package}.{spelling}"
