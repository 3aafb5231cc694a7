/* Fast writing and reading of pickled lists.
 *
 * Map outputs hold (keys, counts, values), and results hold (keys, values). They are written as pickle writes
 * them, with two differences that pickle accepts: all items of a list are appended at once, not a thousand at a
 * time, and everything is one frame. Only pickles of this form are read here. has_lists() refuses all others, and
 * pickle reads them. Keys with ints can be read without creating an object for each item. Python encodes
 * and decodes text that is not ASCII.
 *
 * Most of the time is spent on the objects, which lie all over memory, not on the bytes. So each object is
 * prefetched (PREFETCH_DISTANCE) and read only once.
 *
 * An *item* is the pickle of one plain value: text, bytes, a number, None, a date, a Decimal, or a tuple, list or
 * dict of these. Its first bytes give its kind and its end, and it refers to nothing before it. So items can be moved,
 * sorted and written again unchanged, and an object is created only if the value is needed (pairs.h).
 */

#ifndef MAP_REDUCE_PICKLES_H
#define MAP_REDUCE_PICKLES_H

#include "opcodes.h"
#include "shared_texts.h"

typedef struct {
    const char *key, *value; /* the next of each */
    Py_ssize_t count;
    const char *end;         /* of the pickle */
} Lists;

/* Whether the data begins with such a pickle, whose values are ints; with a list of counts between the two, or without. */
int has_lists(const char *data, const char *end, int counts, Lists *lists);

int64_t next_value(Lists *lists);

/* The value of such a pickle, and where it ends. NULL: an exception or, without one, pickle has to read it. */
PyObject *value_of_pickle(const char *data, const char **end);

/* An output buffer. A pickle is written up to ``to``, in a bytes object that is usually longer. */
typedef struct {
    PyObject *bytes;
    char *to, *end;
    int takes_decimals; /* only for a shuffle: the cache knows stored items and results by their bytes */
} OutBuffer;

/* -1: there is no memory, and an exception. */
int init_out_buffer(OutBuffer *out);

int grow_out_buffer(OutBuffer *out, size_t bytes);

/* 1: there is room for so many bytes; -1: an exception, and what was written is gone. */
static inline int
make_room(OutBuffer *out, size_t bytes)
{
    return (size_t)(out->end - out->to) >= bytes ? 1 : grow_out_buffer(out, bytes);
}

static inline size_t
written_bytes(const OutBuffer *out)
{
    return (size_t)(out->to - PyBytes_AS_STRING(out->bytes));
}

/* Returns as make_room(). */
static inline int
write_opcode(OutBuffer *out, int opcode)
{
    if (make_room(out, 1) < 0) {
        return -1;
    }
    *out->to++ = (char)opcode;
    return 1;
}

/* 1: the value was written; 0: it is no text, bytes, number, date or None, and nothing was written; -1: an exception. */
int write_item(OutBuffer *out, PyObject *value);

/* Tuples, lists and dicts have opcodes at both ends, with items between them. They can be nested this deep. */
#define DEPTH_MAX 8

enum { NO_ITEM, TEXTS, INTS, OTHERS };

/* Return the kind of the item at this position, and its length in ``bytes``. */
int item_at(const char *at, const char *end, size_t *bytes);

/* The length of an item that is known to be valid. */
size_t bytes_of_item(const char *item);

static inline int
is_container_item(const char *item)
{
    return *item == MARK || *item == EMPTY_LIST || *item == EMPTY_DICT;
}

int is_int(const char *item);

/* Whether it is an int, a float, a bool or None. */
int is_number(const char *item);

/* The value of an item that is an int, or a float. */
int64_t int_of_item(const char *item);
double float_of_item(const char *item);

/* The characters of an item that is text, in UTF-8. */
const char *text_of_item(const char *item, size_t *bytes);

/* The value of a valid item. NULL: an exception. */
PyObject *value_of_item(const char *item);

/* The same, and move on to the next item. Texts inside tuples, lists and dicts come from the cache, if there is one. */
PyObject *read_item(const char **item, SharedTexts *cache);

/* Where the first list of such a pickle begins; NULL: it is none. */
const char *after_head(const char *data, const char *end);

/* Skip the mark before a list's items, the end of a list, or an empty list. NULL: something else is there. */
const char *after_mark(const char *at, const char *end);
const char *after_items(const char *at, const char *end);
const char *after_empty_list(const char *at, const char *end);

/* Whether a tuple of so many lists ends there, and the pickle with it. */
int is_last(const char *at, const char *end, int lists);

/* Write numbers and items where there is room for them, and return their end. */
static inline char *
put_number(char *at, uint64_t number, int bytes)
{
    for (int place = 0; place < bytes; place++) {
        *at++ = (char)(number >> 8 * place);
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
                : value > UINT8_MAX                    ? 2 : 1;
    *at++ = (char)(bytes == 8 ? LONG : bytes == 4 ? INT4 : bytes == 2 ? INT2 : INT1);
    if (bytes == 8) {
        *at++ = 8;
    }
    return put_number(at, (uint64_t)value, bytes);
}

/* Write the opcodes around items. finish_pickle() writes the head, and returns the bytes of a tuple of ``lists`` lists,
 * or of a single list without a tuple. */
#define HEAD_BYTES 11 /* protocol and frame */
char *put_mark(char *at);
char *put_end_of_list(char *at);
char *put_empty_list(char *at);
PyObject *finish_pickle(PyObject *made, char *to, int lists);

#endif
