/* One str for each short text that occurs again and again inside tuples and dicts.
 *
 * The keys of dicts repeat from row to row, and so do the parts of keys that are tuples. A shared str saves memory,
 * and is hashed only once. A text keeps its place in the cache, since frequent texts tend to come first.
 */

#ifndef MAP_REDUCE_SHARED_TEXTS_H
#define MAP_REDUCE_SHARED_TEXTS_H

#include "support.h"

typedef struct SharedText SharedText;

/* All zeros is an empty cache. */
typedef struct {
    SharedText *places; /* NULL until the first text comes */
    size_t mask;        /* number of places - 1 */
} SharedTexts;

/* Return an empty cache that suits so many bytes of pickles. */
SharedTexts new_shared_texts(size_t pickled_bytes);

/* Decode UTF-8. NULL: an exception. */
PyObject *shared_text(SharedTexts *cache, const char *text, size_t bytes);

void clear_shared_texts(SharedTexts *cache);

#endif
