/* See pickles.h. */

#include "pickles.h"
#include "dates.h"
#include "decimals.h"
#include "lines.h"

static uint64_t
number_at(const char *at, int bytes)
{
    uint64_t number = 0;
    for (int i = 0; i < bytes; i++) {
        number |= (uint64_t)(unsigned char)at[i] << 8 * i;
    }
    return number;
}

/* Return a pointer to the first element of a pickled tuple, list or dict. */
static const char *
first_within(const char *item)
{
    return item + (*item == MARK ? 1 : 2);
}

static int
is_end_within(const char *at)
{
    return *at == APPENDS || *at == TUPLE || *at == SETITEMS;
}

/* Return the length in bytes of a non-container item. */
static inline size_t
bytes_of_scalar(const char *item)
{
    if ((unsigned char)*item == SHORT_TEXT) { /* fast path for the most common opcode */
        return 2 + (size_t)(unsigned char)item[1];
    }
    switch ((unsigned char)*item) {
    case DATE_OPCODE:
        return is_decimal_item(item) ? bytes_of_decimal(item) : bytes_of_date(item);
    case SHORT_BYTES:
        return 2 + (size_t)(unsigned char)item[1];
    case TEXT:
    case BYTES:
        return 5 + (size_t)number_at(item + 1, 4);
    case INT1:
        return 2;
    case INT2:
        return 3;
    case INT4:
        return 5;
    case FLOAT:
        return 9;
    case LONG:
        return 10;
    default:
        return 1;
    }
}

size_t
bytes_of_item(const char *item)
{
    if (!is_container_item(item)) {
        return bytes_of_scalar(item);
    }
    const char *at = first_within(item);
    while (!is_end_within(at)) {
        at += is_container_item(at) ? bytes_of_item(at) : bytes_of_scalar(at);
    }
    return (size_t)(at + 1 - item);
}

/* Like item_at(), but only for non-container items. */
static inline int
scalar_at(const char *at, const char *end, size_t *bytes)
{
    size_t left = (size_t)(end - at);
    if (left < 2) {
        return NO_ITEM;
    }
    int kind;
    switch ((unsigned char)*at) {
    case DATE_OPCODE:
        kind = has_date(at, end) || has_decimal(at, end) ? OTHERS : NO_ITEM;
        break;
    case TEXT:
        kind = left < 5 ? NO_ITEM : TEXTS;
        break;
    case SHORT_TEXT:
        kind = TEXTS;
        break;
    case LONG: /* require 8 bytes; the pickle module uses fewer if they suffice */
        kind = at[1] == 8 ? INTS : NO_ITEM;
        break;
    case INT1:
    case INT2:
    case INT4:
        kind = INTS;
        break;
    case BYTES:
        kind = left < 5 ? NO_ITEM : OTHERS;
        break;
    case SHORT_BYTES:
    case FLOAT:
    case NONE:
    case TRUE:
    case FALSE:
        kind = OTHERS;
        break;
    default:
        kind = NO_ITEM;
    }
    if (kind == NO_ITEM || (*bytes = bytes_of_scalar(at)) > left) {
        return NO_ITEM;
    }
    return kind;
}

/* Return the length of a pickled tuple, list or dict, or 0 if the data is incomplete or is not such a container. */
static size_t
bytes_of_nested(const char *item, const char *end, int depth)
{
    if (depth == DEPTH_MAX || end - item < 3 || (*item != MARK && item[1] != MARK)) {
        return 0;
    }
    const char *at = first_within(item);
    size_t count = 0;
    for (size_t bytes; at < end && !is_end_within(at); at += bytes, count++) {
        if (is_container_item(at)) {
            bytes = bytes_of_nested(at, end, depth + 1);
        }
        else if (scalar_at(at, end, &bytes) == NO_ITEM) {
            return 0;
        }
        if (bytes == 0) {
            return 0;
        }
    }
    int last = *item == MARK ? TUPLE : *item == EMPTY_LIST ? APPENDS : SETITEMS;
    return at < end && *at == last && (last != SETITEMS || count % 2 == 0) ? (size_t)(at + 1 - item) : 0;
}

int
item_at(const char *at, const char *end, size_t *bytes)
{
    if (at < end && is_container_item(at)) {
        *bytes = bytes_of_nested(at, end, 0);
        return *bytes ? OTHERS : NO_ITEM;
    }
    return scalar_at(at, end, bytes);
}

int
is_int(const char *item)
{
    unsigned char sign = (unsigned char)*item;
    return sign == INT1 || sign == INT2 || sign == INT4 || sign == LONG;
}

int
is_number(const char *item)
{
    unsigned char sign = (unsigned char)*item;
    return is_int(item) || sign == FLOAT || sign == NONE || sign == TRUE || sign == FALSE;
}

const char *
text_of_item(const char *item, size_t *bytes)
{
    int is_short = (unsigned char)*item == SHORT_TEXT || *item == SHORT_BYTES;
    *bytes = is_short ? (unsigned char)item[1] : (size_t)number_at(item + 1, 4);
    return item + (is_short ? 2 : 5);
}

int64_t
int_of_item(const char *item)
{
    switch ((unsigned char)*item) {
    case INT1:
        return (unsigned char)item[1];
    case INT2:
        return (int64_t)number_at(item + 1, 2);
    case INT4:
        return (int32_t)number_at(item + 1, 4);
    default:
        return (int64_t)number_at(item + 2, 8);
    }
}

double
float_of_item(const char *item)
{
    uint64_t bits = 0;
    double number;
    for (int i = 1; i < 9; i++) {
        bits = bits << 8 | (unsigned char)item[i];
    }
    memcpy(&number, &bits, 8);
    return number;
}

/* Untrack a tuple that contains only scalars and untracked tuples, since it cannot be part of a cycle. The garbage
 * collector would do the same, but only after traversing the tuple. */
static void
untrack_if_flat(PyObject *tuple)
{
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(tuple); at++) {
        PyObject *part = PyTuple_GET_ITEM(tuple, at);
        if (PyTuple_CheckExact(part) ? PyObject_GC_IsTracked(part) : PyType_IS_GC(Py_TYPE(part))) {
            return;
        }
    }
    PyObject_GC_UnTrack(tuple);
}

static inline PyObject *
read_part(const char **item, SharedTexts *cache)
{
    if (cache == NULL || (unsigned char)**item != SHORT_TEXT) {
        return read_item(item, cache);
    }
    size_t bytes;
    const char *text = text_of_item(*item, &bytes);
    *item = text + bytes;
    return shared_text(cache, text, bytes);
}

static PyObject *
read_dict(const char **item, SharedTexts *cache)
{
    PyObject *dict = PyDict_New();
    for (*item = first_within(*item); dict != NULL && !is_end_within(*item);) {
        PyObject *key = read_part(item, cache), *value = key == NULL ? NULL : read_part(item, cache);
        if (value == NULL || PyDict_SetItem(dict, key, value) < 0) {
            Py_CLEAR(dict);
        }
        Py_XDECREF(key);
        Py_XDECREF(value);
    }
    ++*item;
    return dict;
}

static PyObject *
read_sequence(const char **item, SharedTexts *cache)
{
    int is_tuple = **item == MARK;
    Py_ssize_t count = 0;
    *item = first_within(*item);
    for (const char *at = *item; !is_end_within(at); count++) {
        at += is_container_item(at) ? bytes_of_item(at) : bytes_of_scalar(at);
    }
    PyObject *made = is_tuple ? PyTuple_New(count) : PyList_New(count);
    for (Py_ssize_t at = 0; made != NULL && at < count; at++) {
        if ((PySequence_Fast_ITEMS(made)[at] = read_part(item, cache)) == NULL) {
            Py_CLEAR(made);
        }
    }
    if (made != NULL && is_tuple) {
        untrack_if_flat(made);
    }
    ++*item;
    return made;
}

PyObject *
read_item(const char **item, SharedTexts *cache)
{
    const char *at = *item;
    if (is_container_item(at)) {
        return *at == EMPTY_DICT ? read_dict(item, cache) : read_sequence(item, cache);
    }
    *item += bytes_of_scalar(at);
    return value_of_item(at);
}

PyObject *
value_of_item(const char *item)
{
    size_t bytes;
    const char *text;
    switch ((unsigned char)*item) {
    case MARK:
    case EMPTY_LIST:
    case EMPTY_DICT:
        return read_item(&item, NULL);
    case DATE_OPCODE:
        return is_decimal_item(item) ? value_of_decimal(item) : value_of_date(item);
    case SHORT_TEXT:
    case TEXT:
        text = text_of_item(item, &bytes);
        return text_from(text, (Py_ssize_t)bytes, 0, "surrogatepass");
    case SHORT_BYTES:
    case BYTES:
        text = text_of_item(item, &bytes);
        return PyBytes_FromStringAndSize(text, (Py_ssize_t)bytes);
    case FLOAT:
        return PyFloat_FromDouble(float_of_item(item));
    case NONE:
        return Py_NewRef(Py_None);
    case TRUE:
    case FALSE:
        return PyBool_FromLong((unsigned char)*item == TRUE);
    default:
        return PyLong_FromLongLong(int_of_item(item));
    }
}

const char *
after_head(const char *data, const char *end)
{
    int fits = end - data >= HEAD_BYTES && (unsigned char)data[0] == PROTO && (unsigned char)data[2] == FRAME;
    return fits ? data + HEAD_BYTES : NULL;
}

const char *
after_mark(const char *at, const char *end)
{
    return end - at >= 3 && at[0] == EMPTY_LIST && at[1] == MARK ? at + 2 : NULL;
}

const char *
after_items(const char *at, const char *end)
{
    return at < end && *at == APPENDS ? at + 1 : NULL;
}

const char *
after_empty_list(const char *at, const char *end)
{
    return at < end && *at == EMPTY_LIST ? at + 1 : NULL;
}

static const unsigned char ENDS[] = {0, TUPLE1, TUPLE2, TUPLE3};

int
is_last(const char *at, const char *end, int lists)
{
    return end - at >= 2 && (unsigned char)at[0] == ENDS[lists] && at[1] == STOP;
}

/* The end of a list of items, with their count; NULL: it is none. */
static const char *
end_of_list(const char *at, const char *end, int only_ints, Py_ssize_t *count)
{
    at = after_mark(at, end);
    if (at == NULL) {
        return NULL;
    }
    size_t bytes;
    for (*count = 0; item_at(at, end, &bytes) != NO_ITEM && (!only_ints || is_int(at)); ++*count) {
        at += bytes;
    }
    return after_items(at, end);
}

int
has_lists(const char *data, const char *end, int counts, Lists *lists)
{
    const char *at = after_head(data, end);
    if (at == NULL) {
        return 0;
    }
    lists->key = at + 2;
    at = end_of_list(at, end, 0, &lists->count);
    if (at != NULL && counts) {
        at = after_empty_list(at, end);
    }
    if (at == NULL) {
        return 0;
    }
    Py_ssize_t values;
    lists->value = at + 2;
    at = end_of_list(at, end, 1, &values);
    if (at == NULL || values != lists->count || !is_last(at, end, counts ? 3 : 2)) {
        return 0;
    }
    lists->end = at + 2;
    return 1;
}

int64_t
next_value(Lists *lists)
{
    const char *item = lists->value;
    lists->value += bytes_of_item(item);
    return int_of_item(item);
}

/* Cache entry for a recently created int. The lists of an inverted index repeat the same ints many times. */
typedef struct {
    PyObject *object;
    int64_t number;
} Known;

#define KNOWN_MAX (1 << 16)

/* The unpickler's stack: values not yet added to a list or tuple, and the marks where unfinished containers start. */
typedef struct {
    PyObject **values;
    size_t count, capacity;
    size_t marks[DEPTH_MAX + 3];
    int depth;
    Known *known;
    uint64_t last_known; /* index mask of ``known``: its power-of-two capacity minus one */
    int64_t misses;      /* cache misses minus hits */
    SharedTexts texts;
} Stack;

static PyObject *
int_for(Stack *stack, int64_t number)
{
    /* Bypass the cache once it has missed often enough to be full, because it is not helping. */
    if (stack->misses > (int64_t)stack->last_known) {
        return PyLong_FromLongLong(number);
    }
    Known *known = &stack->known[(uint64_t)number & stack->last_known];
    if (known->object != NULL && known->number == number) {
        stack->misses--;
    }
    else {
        stack->misses++;
        Py_XSETREF(known->object, PyLong_FromLongLong(number));
        known->number = number;
    }
    return Py_XNewRef(known->object);
}

/* Push a value onto the stack, stealing its reference. Return 1 on success, or -1 with an exception set. */
static int
push(Stack *stack, PyObject *value)
{
    if (value != NULL && stack->count == stack->capacity) {
        size_t capacity = 2 * stack->capacity + 256;
        PyObject **values = PyMem_Realloc(stack->values, capacity * sizeof *values);
        if (values == NULL) {
            Py_DECREF(value);
            PyErr_NoMemory();
            return -1;
        }
        stack->values = values;
        stack->capacity = capacity;
    }
    if (value == NULL) {
        return -1;
    }
    stack->values[stack->count++] = value;
    return 1;
}

/* Replace the top ``values`` stack entries with a tuple, or move them into the empty list below them. Return 1 on
 * success, 0 if there are too few entries or no such list, or -1 with an exception set. */
static int
close_last(Stack *stack, size_t values, int is_list)
{
    if (values + (size_t)is_list > stack->count) {
        return 0;
    }
    size_t first = stack->count - values;
    if (is_list && (!PyList_CheckExact(stack->values[first - 1]) || PyList_GET_SIZE(stack->values[first - 1]))) {
        return 0;
    }
    PyObject *made = is_list ? PyList_New((Py_ssize_t)values) : PyTuple_New((Py_ssize_t)values);
    if (made == NULL) {
        return -1;
    }
    if (values) {
        PyObject **items = is_list ? ((PyListObject *)made)->ob_item : ((PyTupleObject *)made)->ob_item;
        memcpy(items, stack->values + first, values * sizeof *items);
    }
    stack->count = first;
    if (is_list) {
        Py_DECREF(stack->values[--stack->count]);
    }
    else {
        untrack_if_flat(made);
    }
    return push(stack, made);
}

/* Push a run of consecutive ints, which make up most of an inverted index. Return 1 on success, or -1 with an
 * exception set. */
static int
read_ints(Stack *stack, const char **from, const char *end)
{
    const char *at = *from;
    int done = 1;
    while (done > 0 && end - at > 5 && (*at == INT1 || *at == INT2 || *at == INT4)) {
        int bytes = *at == INT4 ? 4 : *at == INT2 ? 2 : 1;
        uint64_t bits = number_at(at + 1, 4) & (((uint64_t)1 << 8 * bytes) - 1);
        done = push(stack, int_for(stack, (int32_t)bits));
        at += 1 + bytes;
    }
    *from = at;
    return done;
}

/* Execute one pickle opcode and advance. Return 1 on success, 0 for an opcode that this module never writes, or -1
 * with an exception set. */
static int
read_next(Stack *stack, const char **at, const char *end)
{
    unsigned char sign = (unsigned char)**at;
    size_t bytes = 1;
    int done;
    switch (sign) {
    case MARK:
        done = stack->depth < DEPTH_MAX + 3;
        if (done) {
            stack->marks[stack->depth++] = stack->count;
        }
        break;
    case TUPLE:
    case APPENDS:
        done = stack->depth > 0 && stack->marks[--stack->depth] <= stack->count;
        if (done) {
            done = close_last(stack, stack->count - stack->marks[stack->depth], sign == APPENDS);
        }
        break;
    case EMPTY_LIST:
        done = push(stack, PyList_New(0));
        break;
    case EMPTY_TUPLE:
        done = close_last(stack, 0, 0);
        break;
    case TUPLE1:
    case TUPLE2:
    case TUPLE3:
        done = close_last(stack, 1 + (size_t)(sign - TUPLE1), 0);
        break;
    default:
        switch (item_at(*at, end, &bytes)) {
        case NO_ITEM:
            return 0;
        case INTS:
            done = push(stack, int_for(stack, int_of_item(*at)));
            break;
        default: { /* includes entire dicts */
            const char *item = *at;
            done = push(stack, stack->depth > 1 ? read_part(&item, &stack->texts) : read_item(&item, &stack->texts));
        }
        }
    }
    *at += bytes;
    return done > 0 ? read_ints(stack, at, end) : done;
}

PyObject *
value_of_pickle(const char *data, const char **end)
{
    const char *at = after_head(data, *end);
    if (at == NULL) {
        return NULL;
    }
    Stack stack = {.last_known = 63, .texts = new_shared_texts((size_t)(*end - at))};
    while (stack.last_known < KNOWN_MAX - 1 && 16 * stack.last_known < (uint64_t)(*end - at)) {
        stack.last_known = 2 * stack.last_known + 1;
    }
    stack.known = PyMem_Calloc(stack.last_known + 1, sizeof *stack.known);
    int done = stack.known == NULL ? -1 : 1;
    while (done > 0 && at < *end && *at != STOP) {
        done = read_next(&stack, &at, *end);
    }
    PyObject *value = NULL;
    if (done > 0 && at < *end && stack.count == 1 && stack.depth == 0) {
        value = stack.values[--stack.count];
        *end = at + 1;
    }
    else if (done < 0 && !PyErr_Occurred()) {
        PyErr_NoMemory();
    }
    while (stack.count) {
        Py_DECREF(stack.values[--stack.count]);
    }
    PyMem_Free(stack.values);
    for (uint64_t at_known = 0; stack.known != NULL && at_known <= stack.last_known; at_known++) {
        Py_XDECREF(stack.known[at_known].object);
    }
    PyMem_Free(stack.known);
    clear_shared_texts(&stack.texts);
    return value;
}

char *
put_mark(char *at)
{
    *at++ = EMPTY_LIST;
    *at++ = MARK;
    return at;
}

char *
put_end_of_list(char *at)
{
    *at++ = APPENDS;
    return at;
}

char *
put_empty_list(char *at)
{
    *at++ = EMPTY_LIST;
    return at;
}

PyObject *
finish_pickle(PyObject *made, char *to, int lists)
{
    char *start = PyBytes_AS_STRING(made);
    if (lists) {
        *to++ = (char)ENDS[lists];
    }
    *to++ = STOP;
    start[0] = (char)PROTO;
    start[1] = 5;
    start[2] = (char)FRAME;
    put_number(start + 3, (uint64_t)(to - start - HEAD_BYTES), 8);
    _PyBytes_Resize(&made, to - start);
    return made;
}

int
init_out_buffer(OutBuffer *out)
{
    Py_ssize_t size = 1 << 12;
    out->takes_decimals = 0;
    out->bytes = PyBytes_FromStringAndSize(NULL, size);
    if (out->bytes == NULL) {
        out->to = out->end = NULL;
        return -1;
    }
    out->to = PyBytes_AS_STRING(out->bytes);
    out->end = out->to + size;
    return 1;
}

int
grow_out_buffer(OutBuffer *out, size_t bytes)
{
    Py_ssize_t written = out->to - PyBytes_AS_STRING(out->bytes);
    Py_ssize_t size = 2 * written + (Py_ssize_t)bytes;
    if (_PyBytes_Resize(&out->bytes, size) < 0) {
        out->to = out->end = NULL;
        return -1;
    }
    out->to = PyBytes_AS_STRING(out->bytes) + written;
    out->end = PyBytes_AS_STRING(out->bytes) + size;
    return 1;
}

static int
write_data(OutBuffer *out, const char *data, Py_ssize_t bytes, int short_sign, int long_sign)
{
    if ((uint64_t)bytes > UINT32_MAX) {
        return 0;
    }
    if (ensure_capacity(out, (size_t)bytes + 5) < 0) {
        return -1;
    }
    out->to = put_data(out->to, data, (size_t)bytes, short_sign, long_sign);
    return 1;
}

static int
write_text(OutBuffer *out, PyObject *text)
{
#if PY_VERSION_HEX < 0x030C0000
    if (PyUnicode_READY(text) < 0) {
        return -1;
    }
#endif
    if (PyUnicode_IS_ASCII(text)) {
        return write_data(out, PyUnicode_DATA(text), PyUnicode_GET_LENGTH(text), SHORT_TEXT, TEXT);
    }
    PyObject *encoded = PyUnicode_AsEncodedString(text, "utf-8", "surrogatepass");
    if (encoded == NULL) {
        return -1;
    }
    int written = write_data(out, PyBytes_AS_STRING(encoded), PyBytes_GET_SIZE(encoded), SHORT_TEXT, TEXT);
    Py_DECREF(encoded);
    return written;
}

static int
write_short_item(OutBuffer *out, PyObject *value)
{
    if (ensure_capacity(out, DATE_BYTES_MAX) < 0) {
        return -1;
    }
    if (PyLong_CheckExact(value)) {
        int overflow;
        int64_t number = PyLong_AsLongLongAndOverflow(value, &overflow);
        if (!overflow) {
            out->to = put_value(out->to, number);
        }
        return !overflow;
    }
    if (PyFloat_CheckExact(value)) {
        double number = PyFloat_AS_DOUBLE(value);
        uint64_t bits;
        memcpy(&bits, &number, 8);
        *out->to++ = FLOAT;
        for (int shift = 56; shift >= 0; shift -= 8) {
            *out->to++ = (char)(bits >> shift);
        }
        return 1;
    }
    if (is_plain_date(value)) {
        out->to = put_date(out->to, value);
        return 1;
    }
    if (value != Py_None && !PyBool_Check(value)) {
        return !out->takes_decimals                          ? 0
               : ensure_capacity(out, DECIMAL_BYTES_MAX) < 0 ? -1
                                                             : put_decimal(&out->to, value);
    }
    *out->to++ = (char)(value == Py_None ? NONE : value == Py_True ? TRUE : FALSE);
    return 1;
}

int
write_item(OutBuffer *out, PyObject *value)
{
    if (PyUnicode_CheckExact(value)) {
        return write_text(out, value);
    }
    if (PyBytes_CheckExact(value)) {
        return write_data(out, PyBytes_AS_STRING(value), PyBytes_GET_SIZE(value), SHORT_BYTES, BYTES);
    }
    return write_short_item(out, value);
}
