"""Group and join questions on CSV files, whose answers are saved as Parquet.

The questions and the shapes of the tables come from two public benchmarks:

- the db-benchmark by H2O.ai, now maintained by DuckDB Labs: github.com/duckdblabs/db-benchmark
- the One Billion Row Challenge by Gunnar Morling: github.com/gunnarmorling/1brc

The generator and the programs are our own. The inputs are far smaller, and the times include
start-up, reading and saving, so they are not comparable with published results of either.

Each ``with_*`` module has a function ``run(name, data, output)``. It answers one question about the
tables in the folder ``data``, and saves the answer in the new folder ``output``.
"""
