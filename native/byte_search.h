/* Fast search for the next byte that is significant to a parser. This file does not use Python objects.
 *
 * With SSE2 on x86-64 or NEON on arm64, the search compares 16 bytes at a time. It compares byte by byte at the end
 * of the input, and if portable.h enables neither instruction set. It never reads at or beyond ``end``.
 */

#ifndef MAP_REDUCE_BYTE_SEARCH_H
#define MAP_REDUCE_BYTE_SEARCH_H

#include "portable.h"

/* The bytes at which a search stops: three specific bytes, which may be equal, and every byte from 0 to ``up_to``. */
typedef struct {
    unsigned char first, second, third, up_to;
} StopBytes;

/* stops_in_block() returns a mask with BITS_PER_BYTE bits for each byte of a block, starting at the lowest bit. A
 * byte's bits are set if it is a stop byte. */
#define BLOCK_BYTES 16

#if defined(HAS_SSE2)
#define BITS_PER_BYTE 1

static ALWAYS_INLINE uint64_t
stops_in_block(const char *at, StopBytes stops)
{
    __m128i bytes = _mm_loadu_si128((const __m128i *)at);
    __m128i low = _mm_cmpeq_epi8(bytes, _mm_min_epu8(bytes, _mm_set1_epi8((char)stops.up_to)));
    __m128i first = _mm_cmpeq_epi8(bytes, _mm_set1_epi8((char)stops.first));
    __m128i second = _mm_cmpeq_epi8(bytes, _mm_set1_epi8((char)stops.second));
    __m128i third = _mm_cmpeq_epi8(bytes, _mm_set1_epi8((char)stops.third));
    return (unsigned)_mm_movemask_epi8(_mm_or_si128(_mm_or_si128(first, low), _mm_or_si128(second, third)));
}
#elif defined(HAS_NEON)
#define BITS_PER_BYTE 4

static ALWAYS_INLINE uint64_t
stops_in_block(const char *at, StopBytes stops)
{
    uint8x16_t bytes = vld1q_u8((const uint8_t *)at);
    uint8x16_t low = vcleq_u8(bytes, vdupq_n_u8(stops.up_to));
    uint8x16_t first = vceqq_u8(bytes, vdupq_n_u8(stops.first));
    uint8x16_t second = vceqq_u8(bytes, vdupq_n_u8(stops.second));
    uint8x16_t third = vceqq_u8(bytes, vdupq_n_u8(stops.third));
    uint8x16_t found = vorrq_u8(vorrq_u8(first, low), vorrq_u8(second, third));
    /* NEON has no movemask instruction. Keeping the middle 8 bits of each 16-bit lane yields four bits per byte. */
    uint8x8_t halves = vshrn_n_u16(vreinterpretq_u16_u8(found), 4);
    return vget_lane_u64(vreinterpret_u64_u8(halves), 0);
}
#endif

/* Return a pointer to the first stop byte at or after ``at``, or ``end`` if there is none. */
static ALWAYS_INLINE const char *
find_stop(const char *at, const char *end, StopBytes stops)
{
#ifdef BITS_PER_BYTE
    for (; end - at >= BLOCK_BYTES; at += BLOCK_BYTES) {
        uint64_t found = stops_in_block(at, stops);
        if (found) {
            return at + trailing_zeros(found) / BITS_PER_BYTE;
        }
    }
#endif
    for (; at < end; at++) {
        unsigned char byte = (unsigned char)*at;
        if (byte == stops.first || byte == stops.second || byte == stops.third || byte <= stops.up_to) {
            break;
        }
    }
    return at;
}

#endif
