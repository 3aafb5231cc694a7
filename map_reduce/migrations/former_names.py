"""Finds the functions and classes that stored pickles name, wherever they are today.

Results, datasets, exceptions, skipped records and cache entries are pickles, which refer to our
code by module and name. ``_unpickling.py`` imports this module if such a name does not exist.

The keys of the tables are stored names, and never change. They omit the package's name, so that
replacing a module's dotted path throughout the repository updates only the values.
"""

from __future__ import annotations

import importlib

_PREFIX = "map_reduce."

MODULES = {
    "calls": "map_reduce.calls",
    "client.dataset": "map_reduce.client.inputs.dataset",
    "client.executors.executor": "map_reduce.client.executors.executor",
    "client.executors.pool": "map_reduce.client.executors.pool",
    "client.handle": "map_reduce.client.jobs.handle",
    "client.history.logs": "map_reduce.client.history.logs",
    "client.history.records": "map_reduce.client.history.records",
    "client.inputs.dataset": "map_reduce.client.inputs.dataset",
    "client.items.executor": "map_reduce.client.executors.executor",
    "client.items.pool": "map_reduce.client.executors.pool",
    "client.jobs.handle": "map_reduce.client.jobs.handle",
    "client.pipeline.collection": "map_reduce.client.pipeline.pipeline",
    "client.pipeline.handle": "map_reduce.client.pipeline.handle",
    "client.pipeline.pipeline": "map_reduce.client.pipeline.pipeline",
    "client.pool": "map_reduce.client.pool",
    "execution.batches": "map_reduce.execution.batches",
    "execution.calls.function": "map_reduce.execution.calls.function",
    "execution.calls.invocation": "map_reduce.execution.calls.invocation",
    "execution.inputs.side_inputs": "map_reduce.execution.inputs.side_inputs",
    "execution.joins.side_columns": "map_reduce.execution.joins.side_columns",
    "execution.map.collectors.postponing": "map_reduce.execution.map.collectors.postponing",
    "execution.pipeline.equal_items": "map_reduce.execution.pipeline.equal_items",
    "execution.pipeline.fragments": "map_reduce.execution.shuffle.fragments",
    "execution.pipeline.frames": "map_reduce.execution.pipeline.frames",
    "execution.pipeline.group_deferral": "map_reduce.execution.pipeline.group_deferral",
    "execution.pipeline.later_steps": "map_reduce.execution.pipeline.later_steps",
    "execution.pipeline.packing": "map_reduce.execution.shuffle.packing",
    "execution.pipeline.receipts": "map_reduce.execution.pipeline.receipts",
    "execution.pipeline.side_columns": "map_reduce.execution.joins.side_columns",
    "execution.pipeline.side_inputs": "map_reduce.execution.inputs.side_inputs",
    "execution.pipeline.sorting": "map_reduce.execution.pipeline.sorting",
    "execution.placed": "map_reduce.execution.seeding.placed",
    "execution.seeding.placed": "map_reduce.execution.seeding.placed",
    "execution.shuffle.disk_list": "map_reduce.execution.shuffle.disk_list",
    "execution.shuffle.fragments": "map_reduce.execution.shuffle.fragments",
    "execution.shuffle.packing": "map_reduce.execution.shuffle.packing",
    "files": "map_reduce.files",
    "inputs.frames": "map_reduce.readers.frames",
    "job": "map_reduce.job",
    "ordering": "map_reduce.util.ordering",
    "pickling.arrays": "map_reduce.pickling.arrays",
    "pickling.broadcast": "map_reduce.pickling.broadcast",
    "pickling.buffers": "map_reduce.pickling.buffers",
    "pickling.classes": "map_reduce.pickling.classes",
    "pickling.ctypes_objects": "map_reduce.pickling.ctypes_objects",
    "pickling.exceptions": "map_reduce.pickling.exceptions",
    "pickling.gpu_function": "map_reduce.pickling.gpu_function",
    "pickling.installed_constants": "map_reduce.pickling.installed_constants",
    "pickling.managers": "map_reduce.pickling.managers",
    "pickling.markers": "map_reduce.pickling.markers",
    "pickling.memmap_references": "map_reduce.pickling.memmap_references",
    "pickling.memmaps": "map_reduce.pickling.memmaps",
    "pickling.numba_functions": "map_reduce.pickling.numba_functions",
    "pickling.objects": "map_reduce.pickling.objects",
    "pickling.pickler": "map_reduce.pickling.pickler",
    "pickling.rebuild": "map_reduce.pickling.rebuild",
    "pickling.results": "map_reduce.pickling.results",
    "pickling.shared_views": "map_reduce.pickling.shared_views",
    "pickling.skipped_records": "map_reduce.pickling.skipped_records",
    "pickling.unsent": "map_reduce.pickling.unsent",
    "pipeline.collection": "map_reduce.client.pipeline.pipeline",
    "pipeline.handle": "map_reduce.client.pipeline.handle",
    "pipeline.tasks.side_inputs": "map_reduce.execution.inputs.side_inputs",
    "readers.frames": "map_reduce.readers.frames",
    "readers.lines": "map_reduce.readers.text.lines",
    "readers.placeholders": "map_reduce.readers.placeholders",
    "readers.text.lines": "map_reduce.readers.text.lines",
    "reducers.adding": "map_reduce.reducers.ready_made",
    "reducers.base": "map_reduce.reducers.ready_made",
    "reducers.decimal_runs": "map_reduce.reducers.decimal_runs",
    "reducers.deviation": "map_reduce.reducers.deviation",
    "reducers.dicts": "map_reduce.reducers.dicts",
    "reducers.figures": "map_reduce.reducers.figures",
    "reducers.keeping": "map_reduce.reducers.ready_made",
    "reducers.number_types": "map_reduce.reducers.number_types",
    "reducers.quantiles": "map_reduce.reducers.quantiles",
    "reducers.ranking": "map_reduce.reducers.ready_made",
    "reducers.ready_made": "map_reduce.reducers.ready_made",
    "source": "map_reduce.source",
    "sql.batches": "map_reduce.sql.batches",
    "sql.database": "map_reduce.sql.database",
    "sql.failures": "map_reduce.sql.failures",
    "sql.inference": "map_reduce.sql.inference",
    "sql.reading": "map_reduce.sql.reading",
    "sql.source": "map_reduce.sql.source",
    "sql.sqlite_file": "map_reduce.sql.sqlite_file",
    "sql.stored_values": "map_reduce.sql.stored_values",
    "sql.values": "map_reduce.sql.values",
    "util.column_names": "map_reduce.util.column_names",
    "util.ordering": "map_reduce.util.ordering",
    "util.schema": "map_reduce.util.schema",
    "util.sealed_text": "map_reduce.util.sealed_text",
    "util.written_numbers": "map_reduce.util.written_numbers",
    "workers.per_worker": "map_reduce.workers.per_worker",
    "workers.telling": "map_reduce.pickling.exceptions",
    "writers.arrow_rows": "map_reduce.writers.arrow_rows",
    "writers.csv_results": "map_reduce.writers.csv_results",
    "writers.file_limits": "map_reduce.writers.file_limits",
    "writers.item_columns": "map_reduce.writers.item_columns",
    "writers.packed_cells": "map_reduce.writers.packed_cells",
}
"""The current module for each private module that a release has written into stored pickles."""

DEFINITIONS = {
    "pickling.objects:fill": "map_reduce.pickling.objects:fill_object",
    "pickling.objects:fill_library": "map_reduce.pickling.ctypes_objects:fill_library",
    "pickling.objects:make": "map_reduce.pickling.objects:make_object",
    "pickling.objects:make_by_package": "map_reduce.pickling.classes:make_by_package",
    "pickling.objects:make_class": "map_reduce.pickling.classes:make_class",
    "pickling.objects:make_enum": "map_reduce.pickling.classes:make_enum",
    "pickling.objects:make_library": "map_reduce.pickling.ctypes_objects:make_library",
    "pickling.objects:tell_types": "map_reduce.pickling.ctypes_objects:set_signature",
    "pickling.rebuild:adjust": "map_reduce.pickling.rebuild:set_plain_attributes",
    "pickling.rebuild:alias_with_parameters": "map_reduce.pickling.rebuild:make_generic_alias",
    "pickling.rebuild:context_variable": "map_reduce.pickling.rebuild:make_context_variable",
    "pickling.rebuild:declared": "map_reduce.pickling.rebuild:find_declared_class",
    "pickling.rebuild:dispatching": "map_reduce.pickling.rebuild:make_dispatcher",
    "pickling.rebuild:generator": "map_reduce.pickling.rebuild:make_numpy_generator",
    "pickling.rebuild:global_of": "map_reduce.pickling.rebuild:get_global",
    "pickling.rebuild:known": "map_reduce.pickling.rebuild:find_or_define",
    "pickling.rebuild:made_module": "map_reduce.pickling.rebuild:make_module",
    "pickling.rebuild:namespace_of": "map_reduce.pickling.rebuild:import_namespace",
    "pickling.rebuild:new_type": "map_reduce.pickling.rebuild:make_new_type",
    "pickling.rebuild:original": "map_reduce.pickling.rebuild:find_original",
    "pickling.rebuild:parameter": "map_reduce.pickling.rebuild:make_type_parameter",
    "pickling.rebuild:seeded": "map_reduce.pickling.rebuild:make_seeded_generator",
    "pickling.rebuild:set_again": "map_reduce.pickling.rebuild:call_setter",
    "pickling.rebuild:single": "map_reduce.pickling.rebuild:load_singleton",
    "pickling.rebuild:weak_reference": "map_reduce.pickling.rebuild:make_weak_reference",
    "pickling.rebuild:with_codecs": "map_reduce.pickling.rebuild:register_codecs",
    "pickling.rebuild:with_entries": "map_reduce.pickling.rebuild:add_entries",
    "pickling.rebuild:with_handlers": "map_reduce.pickling.rebuild:set_signal_handlers",
    "pickling.rebuild:with_modules": "map_reduce.pickling.rebuild:add_module_aliases",
    "pickling.rebuild:with_others": "map_reduce.pickling.rebuild:register_implementations",
    "pickling.rebuild:with_subclasses": "map_reduce.pickling.rebuild:register_subclasses",
    "pickling.results:BroadcastDict": "map_reduce.pickling.broadcast:BroadcastDict",
    "pickling.results:arrived": "map_reduce.pickling.broadcast:load_broadcast",
}
"""The definitions that were renamed, or that have moved without the rest of their module.

If the former module still exists, it must call ``serve_former_names``.
"""


def is_stored_module(module: str) -> bool:
    """Return whether stored pickles name this module, or a module in this package."""
    prefix = module.removeprefix(_PREFIX) + "."
    return any(f"{stored}.".startswith(prefix) for stored in MODULES)


def find_definition(module: str, name: str) -> object:
    """Return the function or class for a stored name. Raises AttributeError for any other name."""
    stored = module.removeprefix(_PREFIX)
    home = MODULES.get(stored, module)
    home, _, current = DEFINITIONS.get(f"{stored}:{name}", f"{home}:{name}").partition(":")
    if (home, current) == (module, name):
        raise AttributeError(f"module {module!r} has no attribute {name!r}")
    return getattr(importlib.import_module(home), current)
