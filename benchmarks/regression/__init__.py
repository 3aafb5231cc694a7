"""Compare the speed of two installed versions of map-reduce on the headline benchmarks."""
