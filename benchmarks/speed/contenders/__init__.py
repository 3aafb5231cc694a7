"""The programs that the benchmarks of speed start and time."""
