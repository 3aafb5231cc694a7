"""The names of the programs, and the input that each one reads."""

CLASSICS = {
    "ranked_index": "documents",
    "term_vectors": "long_documents",
    "trigrams": "documents",
    "stripes": "few_documents",
    "sessions": "visits",
    "self_join": "purchases",
    "triangles": "dense_graph",
    "components": "sparse_graph",
    "k_means": "points",
    "block_matrices": "matrices",
    "naive_bayes": "documents",
    "tf_idf": "documents",
    "skewed_join": "clicks",
}
CSV_JOBS = {"csv_to_parquet": "orders", "csv_map_parquet": "orders", "latest_rows": "orders"}
LARGE = {"large_skewed_join": "many_clicks"}
TUNED = {"tuned_block_matrices": "matrices", "tuned_large_skewed_join": "many_clicks"}
"""Variants in which map-reduce uses ``broadcast=`` or ``combine=``. The others are unchanged."""

INPUTS = {**CLASSICS, **LARGE, **TUNED, **CSV_JOBS}

LONG_SCALES = {"ranked_index": 11, "trigrams": 14, "self_join": 9, "tf_idf": 5}
"""The programs of ``--long``, and the scale at which each loop takes at least 30 seconds."""
