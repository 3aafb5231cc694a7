"""Count prime numbers with Pool, which replaces multiprocessing.Pool.

python examples/count_primes.py

Only the import differs from a multiprocessing program. If a worker dies, its calls are retried. If
you have a cluster, the calls run there.
"""

from math import isqrt

from map_reduce import Pool

RANGES = [range(start, start + 25_000) for start in range(0, 100_000, 25_000)]


def is_prime(number: int) -> bool:
    return number > 1 and all(number % divisor for divisor in range(2, isqrt(number) + 1))


def count_primes(numbers: range) -> int:
    return sum(is_prime(number) for number in numbers)


def main() -> None:
    with Pool() as pool:
        counts = pool.map(count_primes, RANGES)

    for numbers, count in zip(RANGES, counts, strict=True):
        print(f"{count:,} primes from {numbers[0]:,} to {numbers[-1]:,}")
    print(f"{sum(counts):,} primes in total")


if __name__ == "__main__":
    main()
