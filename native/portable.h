/* Compiler-specific code. No other file uses non-standard C features. support.h includes this header.
 *
 * GCC and Clang use their builtins. MSVC has neither those builtins nor 128-bit integers. With
 * -DMAP_REDUCE_PORTABLE, any compiler uses the MSVC branches on Windows and the standard C branches elsewhere.
 */

#ifndef MAP_REDUCE_PORTABLE_H
#define MAP_REDUCE_PORTABLE_H

#include <math.h>
#include <stdint.h>

#if UINTPTR_MAX != UINT64_MAX
#error "The compiled part computes Python's hashes of 64 bits. The package also works without it."
#endif

#if defined(__GNUC__) && !defined(MAP_REDUCE_PORTABLE)
#define HAS_GCC_BUILTINS
#elif defined(_WIN64)
#define HAS_MSVC_INTRINSICS
#include <intrin.h>
#endif

#if defined(__SSE2__) || (defined(_MSC_VER) && defined(_M_X64))
#define HAS_SSE2
#include <emmintrin.h>
#elif defined(HAS_GCC_BUILTINS) && defined(__AARCH64EL__) && defined(__ARM_NEON) /* NEON is untested with MSVC */
#define HAS_NEON
#include <arm_neon.h>
#endif

#if defined(HAS_GCC_BUILTINS)
#define ALWAYS_INLINE inline __attribute__((always_inline))
#define PREFETCH(address) __builtin_prefetch(address)
#define PREFETCH_FOR_WRITING(address) __builtin_prefetch(address, 1)
#else
#define ALWAYS_INLINE inline
#ifdef HAS_SSE2
#define PREFETCH(address) _mm_prefetch((const char *)(address), _MM_HINT_T0)
#else
#define PREFETCH(address) ((void)(address))
#endif
#define PREFETCH_FOR_WRITING PREFETCH
#endif

/* Count the trailing zero bits of a nonzero number. */
static inline int
trailing_zeros(uint64_t number)
{
#if defined(HAS_GCC_BUILTINS)
    return __builtin_ctzll(number);
#elif defined(HAS_MSVC_INTRINSICS)
    unsigned long position;
    _BitScanForward64(&position, number);
    return (int)position;
#else
    int count = 0;
    for (; !(number & 1); number >>= 1) {
        count++;
    }
    return count;
#endif
}

/* Count the leading zero bits of a nonzero number. */
static inline int
leading_zeros(uint64_t number)
{
#if defined(HAS_GCC_BUILTINS)
    return __builtin_clzll(number);
#elif defined(HAS_MSVC_INTRINSICS)
    unsigned long position;
    _BitScanReverse64(&position, number);
    return 63 - (int)position;
#else
    int count = 0;
    for (; !(number >> 63); number <<= 1) {
        count++;
    }
    return count;
#endif
}

/* Set *sum to x + y, and return whether the addition overflowed. */
static inline int
add_overflows(int64_t x, int64_t y, int64_t *sum)
{
#ifdef HAS_GCC_BUILTINS
    return __builtin_add_overflow(x, y, sum);
#else
    *sum = (int64_t)((uint64_t)x + (uint64_t)y);
    return ((x ^ *sum) & (y ^ *sum)) < 0;
#endif
}

/* ---- 128-bit integers, unsigned or in two's complement ---- */

typedef struct {
    uint64_t low, high;
} Wide;

#ifdef HAS_GCC_BUILTINS
#define BUILTIN_OF(wide) ((unsigned __int128)(wide).high << 64 | (wide).low)

static inline Wide
wide_of_builtin(unsigned __int128 number)
{
    return (Wide){(uint64_t)number, (uint64_t)(number >> 64)};
}
#endif

/* Return number * 2 ** shift. The shift must be between 0 and 63. */
static inline Wide
wide_of_int(int64_t number, int shift)
{
    return (Wide){(uint64_t)number << shift, (uint64_t)(number >> 1 >> (63 - shift))};
}

static inline int
fits_int64(Wide number)
{
    return (int64_t)number.high == (int64_t)number.low >> 63;
}

static inline int
is_negative_wide(Wide number)
{
    return (int)(number.high >> 63);
}

static inline Wide
wide_sum(Wide x, Wide y)
{
    uint64_t low = x.low + y.low;
    return (Wide){low, x.high + y.high + (low < y.low)};
}

static inline Wide
wide_negated(Wide number)
{
    return (Wide){0 - number.low, ~number.high + (number.low == 0)};
}

static inline Wide
wide_magnitude(Wide number)
{
    return is_negative_wide(number) ? wide_negated(number) : number;
}

/* The remaining functions treat their arguments as unsigned. */

static inline Wide
wide_product(uint64_t x, uint64_t y)
{
#if defined(HAS_GCC_BUILTINS)
    return wide_of_builtin((unsigned __int128)x * y);
#elif defined(HAS_MSVC_INTRINSICS)
    return (Wide){x * y, __umulh(x, y)};
#else
    uint64_t x_low = (uint32_t)x, y_low = (uint32_t)y;
    uint64_t first = (x >> 32) * y_low + (x_low * y_low >> 32), second = x_low * (y >> 32) + (uint32_t)first;
    return (Wide){x * y, (x >> 32) * (y >> 32) + (first >> 32) + (second >> 32)};
#endif
}

/* Return number >> shift. The shift must be between 0 and 127. */
static inline Wide
wide_shifted_right(Wide number, int shift)
{
#ifdef HAS_GCC_BUILTINS
    return wide_of_builtin(BUILTIN_OF(number) >> shift);
#else
    int bits = shift & 63;
    uint64_t low = number.low >> bits | number.high << 1 << (63 - bits), high = number.high >> bits;
    return (Wide){shift < 64 ? low : high, shift < 64 ? high : 0};
#endif
}

/* Return high * 2 ** 64 / divisor, rounded down. The divisor must be less than 2 ** 63. */
static inline Wide
wide_quotient(uint64_t high, uint64_t divisor)
{
#ifdef HAS_GCC_BUILTINS
    return wide_of_builtin(((unsigned __int128)high << 64) / divisor);
#else
    uint64_t low = 0, rest = high % divisor;
    for (int bit = 0; bit < 64; bit++) {
        uint64_t fits = (rest <<= 1) >= divisor;
        rest -= fits * divisor;
        low = low << 1 | fits;
    }
    return (Wide){low, high / divisor};
#endif
}

/* Convert a 128-bit integer to the nearest double. */
static inline double
float_of_wide(Wide number)
{
#ifdef HAS_GCC_BUILTINS
    return (double)BUILTIN_OF(number);
#else
    /* Keep 63 bits, and set the lowest if any nonzero bit was dropped (a sticky bit), so that the result is rounded
     * only once. */
    int shift = number.high ? 65 - leading_zeros(number.high) : (int)(number.low >> 63);
    uint64_t dropped = shift < 64 ? number.low << 1 << (63 - shift) : number.low | (number.high & (shift > 64));
    return ldexp((double)(int64_t)(wide_shifted_right(number, shift).low | (dropped != 0)), shift);
#endif
}

/* Convert a double to a 128-bit integer. The value must be a whole number less than 2 ** 127. */
static inline Wide
wide_of_float(double number)
{
    const double unit = 18446744073709551616.0; /* 2 ** 64 */
    int64_t high = (int64_t)(number / unit);
    return (Wide){(uint64_t)(number - (double)high * unit), (uint64_t)high};
}

#endif
