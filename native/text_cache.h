/* Makes the str objects of cells, and uses the same object again for a short text that repeats.
 *
 * Most columns have few different values. Finding one here is faster than making and freeing a str, and its hash is
 * already known when map uses it as a key. The cache has one place for each text, and a new text replaces the old one.
 * A column whose texts are seldom found stops using it, so that they do not replace those of other columns.
 */

#ifndef MAP_REDUCE_TEXT_CACHE_H
#define MAP_REDUCE_TEXT_CACHE_H

#include "support.h"

#define CACHED_WORDS 3
#define CACHED_BYTES_MAX (8 * CACHED_WORDS - 1)
#define CACHE_BITS 12

/* A column stops using the cache when it has had this many more misses than hits. */
#define CACHE_MISSES_MAX 1024

typedef struct {
    uint64_t words[CACHED_WORDS]; /* the bytes of the text, then zeros; the last byte is its length */
    PyObject *text;
} CachedText;

/* All zeros are an empty cache. All its texts must have the same encoding. */
typedef struct {
    CachedText places[1 << CACHE_BITS];
} TextCache;

/* Decode bytes in an encoding that extends ASCII; ``encoding`` is NULL for UTF-8. NULL: an exception. */
PyObject *decode_text(const char *data, Py_ssize_t length, const char *encoding);

/* Do the same through the cache. Memory can be read up to ``end``. ``misses`` is the column's own counter, which
 * begins at 0. */
PyObject *cached_text(TextCache *cache, int *misses, const char *data, Py_ssize_t length, const char *end,
                      const char *encoding);

void clear_text_cache(TextCache *cache);

#endif
