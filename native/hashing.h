/* Loads the bytes of keys as integers, and hashes them. Random seeds prevent an attacker from choosing keys that
 * collide.
 */

#ifndef MAP_REDUCE_HASHING_H
#define MAP_REDUCE_HASHING_H

#include "support.h"

static inline uint64_t
read_8(const char *at)
{
    uint64_t result;
    memcpy(&result, at, 8);
    return result;
}

static inline uint64_t
read_4(const char *at)
{
    uint32_t result;
    memcpy(&result, at, 4);
    return result;
}

/* Load a key of up to 16 bytes into two integers, padded with zeros. Key lengths are unpredictable, so to avoid
 * branching on them, this reads the 16 bytes that end with the key. It never reads before ``from``. */
static inline void
load_short_key(const char *at, size_t bytes, const char *from, uint64_t *a, uint64_t *b)
{
#if PY_LITTLE_ENDIAN
    if (bytes && at + bytes - from >= 16) {
        Wide both = wide_shifted_right(read_wide(at + bytes - 16), 8 * (16 - (int)bytes));
        *a = both.low;
        *b = both.high;
        return;
    }
#endif
    char copy[16] = {0};
    memcpy(copy, at, bytes);
    *a = read_8(copy);
    *b = read_8(copy + 8);
}

static inline uint64_t
mix(uint64_t x, uint64_t y)
{
    Wide product = wide_product(x, y);
    return product.low ^ product.high;
}

static inline uint64_t
hash_of_short(const uint64_t seeds[2], uint64_t a, uint64_t b, uint32_t kind)
{
    return mix(mix(a ^ seeds[0], b ^ seeds[1]) ^ kind, seeds[1] | 1);
}

/* Hash a key that is longer than 16 bytes. */
uint64_t hash_of_long(const uint64_t seeds[2], const char *at, size_t bytes);

#endif
