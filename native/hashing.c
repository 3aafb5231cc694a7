/* See hashing.h. */

#include "hashing.h"

uint64_t
hash_of_long(const uint64_t seeds[2], const char *at, size_t bytes)
{
    const char *last = at + bytes - 16;
    uint64_t hash = seeds[0] ^ bytes;
    for (; at < last; at += 16) {
        hash = mix(read_8(at) ^ seeds[1], read_8(at + 8) ^ hash);
    }
    hash = mix(read_8(last) ^ seeds[1], read_8(last + 8) ^ hash);
    return mix(hash ^ seeds[0], seeds[1] | 1);
}
