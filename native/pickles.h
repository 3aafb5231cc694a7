/* Pickles of lists, written from a table or from Python's objects. Those of str and int are read without an
 * object for each, too.
 *
 * Map outputs hold (keys, counts, values), results (keys, values). They are written here as pickle writes
 * them, but for two things that it does not need: all of a list's items are appended at once, not a thousand
 * at a time, and all is one frame. Only what was written so is read here; of anything else has_lists() says
 * no, and pickle reads it. Text that is not ASCII is encoded and decoded by Python.
 *
 * What takes time are not the bytes but the objects, which lie all over memory: each is fetched some items
 * ahead (AHEAD), and looked at once.
 *
 * An *item* is the pickle of one plain value: text, bytes, a number or None, or a tuple or list of such. It
 * begins with a sign that tells its kind and its end, and refers to nothing before it. So items can be moved,
 * put in order and written again as they are, and only who needs the value makes an object of it (pairs.h).
 */

#ifndef MAP_REDUCE_PICKLES_H
#define MAP_REDUCE_PICKLES_H

#include "table.h"

typedef struct {
    const char *key, *value; /* the next of each */
    Py_ssize_t count;
    const char *end;         /* of the pickle */
} Lists;

/* Whether the data begins with such a pickle; with a list of counts between the two, or without. */
int has_lists(const char *data, const char *end, int counts, Lists *lists);

/* A key's characters, in UTF-8, and their bytes. Goes on to the next. */
const char *next_key(Lists *lists, size_t *bytes);

int64_t next_value(Lists *lists);

/* bytes: the pickle of some slots. NULL: an exception. */
PyObject *pickle_of(Slot *const *slots, Py_ssize_t count, int counts);

/* bytes: the pickled tuple of one to three lists, of text, numbers, None, and lists and tuples of numbers;
 * None: there is something else in them. NULL: an exception. */
PyObject *pickle_of_lists(PyObject *const *lists, Py_ssize_t count);

/* The value of such a pickle, and where it ends. NULL: an exception or, without one, pickle has to read it. */
PyObject *value_of_pickle(const char *data, const char **end);

/* ------------------------------------------------------------------ items */

/* A pickle that grows: what is written up to ``to`` stands in bytes that are mostly longer. */
typedef struct {
    PyObject *bytes;
    char *to, *end;
} Growing;

/* -1: there is no memory, and an exception. */
int begin_growing(Growing *out);

/* 1: there is room for so many bytes; -1: an exception, and what was written is gone. */
int make_room(Growing *out, size_t bytes);

/* 1: it is written; 0: it is no text, bytes, number or None, and nothing is; -1: an exception. */
int write_item(Growing *out, PyObject *value);

/* Tuples and lists have signs at both ends; between them are items. Those within others: */
#define DEPTH_MAX 8
char *put_begin_of(char *at, PyObject *tuple_or_list);
char *put_end_of(char *at, PyObject *tuple_or_list);

enum { NO_ITEM, TEXTS, INTS, OTHERS };

/* The kind of what begins there, and its bytes. Tuples and lists are among the others. */
int item_at(const char *at, const char *end, size_t *bytes);

/* Of what is known to be an item. */
size_t bytes_of_item(const char *item);

/* Whether it is an int, a float, a bool or None. */
int is_number(const char *item);

/* Of one that is an int. */
int64_t int_of_item(const char *item);

/* Of one that is text: its characters, in UTF-8. */
const char *text_of_item(const char *item, size_t *bytes);

PyObject *value_of_item(const char *item);

/* Where the first list of such a pickle begins; NULL: it is none. */
const char *after_head(const char *data, const char *end);

/* What follows there: of a list the mark before its items, or its end; or a list of nothing. NULL: it is
 * something else. */
const char *after_mark(const char *at, const char *end);
const char *after_items(const char *at, const char *end);
const char *after_empty_list(const char *at, const char *end);

/* Whether a tuple of so many lists ends there, and the pickle with it. */
int is_last(const char *at, const char *end, int lists);

/* Put what is around items: the head is written by finished(), which gives the bytes of a tuple of so many lists, or
 * of a list that is in none. */
#define HEAD_BYTES 11 /* protocol and frame */
char *put_mark(char *at);
char *put_end_of_list(char *at);
char *put_empty_list(char *at);
PyObject *finished(PyObject *made, char *to, int lists);

/* ------------------------------------------------------------------ text */

/* A str of UTF-8; ``ascii``: it is known to be that. */
PyObject *text_from(const char *data, Py_ssize_t length, int ascii, const char *errors);

/* The key of a slot as a str, and its characters; those of a short one are put into ``room``. */
PyObject *str_of(const Slot *slot);
const char *characters_of(const Slot *slot, char room[16]);

int is_ascii(const char *data, Py_ssize_t length);

#endif
