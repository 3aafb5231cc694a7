/* Fast writing and reading of pickled lists.
 *
 * Map outputs hold (keys, counts, values), and results hold (keys, values). They are written as the pickle module
 * would write them, with two differences that it accepts: all elements of a list are appended in one batch instead
 * of a thousand at a time, and the whole pickle is one frame. This code reads only pickles of that form. has_lists()
 * rejects all others, which the pickle module then reads. Keys with int values can be read without creating an
 * object for each item. Python's codec encodes and decodes non-ASCII strings.
 *
 * Most of the time is spent accessing the objects, which are scattered across memory, and not on the bytes. Each
 * object is therefore prefetched (PREFETCH_DISTANCE) and read only once.
 *
 * An *item* is the pickle of one plain value: a str, bytes, a number, None, a date, a Decimal, or a tuple, list or
 * dict of these. An item is self-contained: its own bytes determine its kind and length, and it has no references to
 * earlier data. Items can therefore be moved, sorted and copied unchanged, and an object is created only if the
 * value is needed (pairs.h).
 */

#ifndef MAP_REDUCE_PICKLES_H
#define MAP_REDUCE_PICKLES_H

#include "opcodes.h"
#include "shared_texts.h"

typedef struct {
    const char *key, *value; /* next key and next value to read */
    Py_ssize_t count;
    const char *end; /* end of the pickle */
} Lists;

/* Return whether the data starts with a pickled (keys, values) tuple whose values are all ints, and if so,
 * initialize ``lists``. If ``counts`` is set, an empty list of counts must come between the keys and the values. */
int has_lists(const char *data, const char *end, int counts, Lists *lists);

int64_t next_value(Lists *lists);

/* Load a pickle that this module wrote, and set ``*end`` to its end. Return NULL with an exception set on failure,
 * or without one if the pickle module must read the data. */
PyObject *value_of_pickle(const char *data, const char **end);

/* A growable output buffer. ``to`` is the write position within a bytes object that is usually over-allocated. */
typedef struct {
    PyObject *bytes;
    char *to, *end;
    /* Whether Decimals are accepted. This is set only for shuffles, because the cache identifies stored items and
     * results by their bytes. */
    int takes_decimals;
} OutBuffer;

/* Allocate an empty output buffer. Return 1 on success, or -1 with MemoryError set. */
int init_out_buffer(OutBuffer *out);

int grow_out_buffer(OutBuffer *out, size_t bytes);

/* Ensure that the buffer has space for ``bytes`` more bytes. Return 1 on success, or -1 with an exception set, in
 * which case the buffer's contents are lost. */
static inline int
ensure_capacity(OutBuffer *out, size_t bytes)
{
    return (size_t)(out->end - out->to) >= bytes ? 1 : grow_out_buffer(out, bytes);
}

static inline size_t
written_bytes(const OutBuffer *out)
{
    return (size_t)(out->to - PyBytes_AS_STRING(out->bytes));
}

/* Append one opcode. The return value is the same as for ensure_capacity(). */
static inline int
write_opcode(OutBuffer *out, int opcode)
{
    if (ensure_capacity(out, 1) < 0) {
        return -1;
    }
    *out->to++ = (char)opcode;
    return 1;
}

/* Pickle a scalar value. Return 1 on success, 0 without writing anything if the value is not a supported str, bytes,
 * number, date or None, or -1 with an exception set. */
int write_item(OutBuffer *out, PyObject *value);

/* Maximum nesting depth of tuples, lists and dicts. A container's items are enclosed by opening and closing opcodes. */
#define DEPTH_MAX 8

enum { NO_ITEM, TEXTS, INTS, OTHERS };

/* Return the kind of the pickle item at ``at``, and store its length in ``*bytes``. */
int item_at(const char *at, const char *end, size_t *bytes);

/* Return the length in bytes of a pickle item that is known to be valid. */
size_t bytes_of_item(const char *item);

static inline int
is_container_item(const char *item)
{
    return *item == MARK || *item == EMPTY_LIST || *item == EMPTY_DICT;
}

int is_int(const char *item);

/* Return whether the item is an int, a float, a bool or None. */
int is_number(const char *item);

/* Decode an int item or a float item. */
int64_t int_of_item(const char *item);
double float_of_item(const char *item);

/* Return a pointer to the UTF-8 data of a string item, and store its length in ``*bytes``. */
const char *text_of_item(const char *item, size_t *bytes);

/* Create the Python object for a valid pickle item. Return NULL with an exception set on failure. */
PyObject *value_of_item(const char *item);

/* Like value_of_item(), but also advance to the next item. Strings inside tuples, lists and dicts are shared through
 * ``cache`` unless it is NULL. */
PyObject *read_item(const char **item, SharedTexts *cache);

/* Skip a pickle's protocol and frame header. Return the start of the first list, or NULL if the header is missing. */
const char *after_head(const char *data, const char *end);

/* Skip the opening opcodes of a list, its closing opcode, or an empty list. Return NULL if the data does not match. */
const char *after_mark(const char *at, const char *end);
const char *after_items(const char *at, const char *end);
const char *after_empty_list(const char *at, const char *end);

/* Return whether the opcodes at ``at`` build a tuple of ``lists`` lists and then end the pickle. */
int is_last(const char *at, const char *end, int lists);

/* The put_* functions write into space that the caller has reserved, and return the end of their output. */
static inline char *
put_number(char *at, uint64_t number, int bytes)
{
    for (int i = 0; i < bytes; i++) {
        *at++ = (char)(number >> 8 * i);
    }
    return at;
}

static inline char *
put_data(char *at, const char *data, size_t bytes, int short_sign, int long_sign)
{
    int is_short = bytes < 256;
    *at++ = (char)(is_short ? short_sign : long_sign);
    at = put_number(at, bytes, is_short ? 1 : 4);
    memcpy(at, data, bytes);
    return at + bytes;
}

static inline char *
put_text(char *at, const char *text, size_t bytes)
{
    return put_data(at, text, bytes, SHORT_TEXT, TEXT);
}

static inline char *
put_value(char *at, int64_t value)
{
    int bytes = value < INT32_MIN || value > INT32_MAX ? 8
                : value < 0 || value > UINT16_MAX      ? 4
                : value > UINT8_MAX                    ? 2
                                                       : 1;
    *at++ = (char)(bytes == 8 ? LONG : bytes == 4 ? INT4 : bytes == 2 ? INT2 : INT1);
    if (bytes == 8) {
        *at++ = 8;
    }
    return put_number(at, (uint64_t)value, bytes);
}

/* Write the opcodes that surround a list's items. finish_pickle() writes the header and returns the finished pickle:
 * a tuple of ``lists`` lists, or a single bare list if ``lists`` is 0. */
#define HEAD_BYTES 11 /* PROTO and FRAME opcodes with their arguments */
char *put_mark(char *at);
char *put_end_of_list(char *at);
char *put_empty_list(char *at);
PyObject *finish_pickle(PyObject *made, char *to, int lists);

#endif
