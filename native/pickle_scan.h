/* Reads a pickled (keys, values) tuple or a segment's (keys, counts, values) tuple without loading it, and finds the
 * bytes of each value.
 *
 * The scanner follows the unpickler's stack, but an entry is only a range of bytes. It also records all uses of the
 * memo, which show the objects that values share.
 */

#ifndef MAP_REDUCE_PICKLE_SCAN_H
#define MAP_REDUCE_PICKLE_SCAN_H

#include "pickles.h"

enum { CALLS_NEW = 1, CALLS_ITSELF = 2 };

/* An object in the pickle's memo. The last two fields are for the caller, and start as 0. */
typedef struct {
    int32_t offset, last_use; /* offsets of the opcode that stores it, and of the last that fetches it (or 0) */
    int32_t calls;            /* how the pickle uses it to create other objects: CALLS_NEW, CALLS_ITSELF or both */
    int32_t slot, is_imported;
} Definition;

/* An opcode that stores or fetches a definition. */
typedef struct {
    int32_t offset, definition;
    uint8_t bytes, is_fetch;
} MemoUse;

/* The bytes of a value that can be loaded on its own, once the earlier objects that it refers to are loaded. */
typedef struct {
    int32_t index, start, end;
} ValueSpan;

typedef struct {
    void *elements;
    int32_t count, capacity;
} Vector;

typedef struct {
    OutBuffer code; /* the opcodes, without the protocol, the frame headers and STOP */
    Vector definitions, uses, spans;
    int32_t value_count;
    int32_t values_start; /* the offset of the list of values */
} PickleScan;

/* Scan a file's next pickle into a zero-initialized struct. Return 1 on success, or -1 with an exception set. Return 0
 * if the pickle has another form, or if none of its first values is worth separating. */
int scan_pickle(PickleScan *scan, PyObject *file, int is_segment);

void clear_pickle_scan(PickleScan *scan);

/* Return the length of an opcode with its argument, or 0 if it is unknown or truncated. */
size_t opcode_bytes(const char *at, const char *end);

#endif
