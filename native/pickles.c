/* See pickles.h. */

#include "pickles.h"
#include "lines.h"

enum {
    PROTO = 0x80, FRAME = 0x95, EMPTY_LIST = ']', MARK = '(', APPENDS = 'e', STOP = '.',
    EMPTY_TUPLE = ')', TUPLE1 = 0x85, TUPLE2 = 0x86, TUPLE3 = 0x87, TUPLE = 't',
    SHORT_TEXT = 0x8c, TEXT = 'X', SHORT_BYTES = 'C', BYTES = 'B',
    INT1 = 'K', INT2 = 'M', INT4 = 'J', LONG = 0x8a, FLOAT = 'G',
    NONE = 'N', TRUE = 0x88, FALSE = 0x89,
};

static uint64_t
number_at(const char *at, int bytes)
{
    uint64_t number = 0;
    for (int place = 0; place < bytes; place++) {
        number |= (uint64_t)(unsigned char)at[place] << 8 * place;
    }
    return number;
}

/* Where the items of a tuple or list begin. */
static const char *
first_within(const char *item)
{
    return item + (*item == EMPTY_LIST ? 2 : 1);
}

static int
is_end_within(const char *at)
{
    return *at == APPENDS || *at == TUPLE;
}

size_t
bytes_of_item(const char *item)
{
    const char *at;
    switch ((unsigned char)*item) {
    case MARK:
    case EMPTY_LIST:
        for (at = first_within(item); !is_end_within(at); at += bytes_of_item(at)) {
        }
        return (size_t)(at + 1 - item);
    case SHORT_TEXT:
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

/* The length of a tuple or list; 0 if it is none, or incomplete. */
static size_t
bytes_of_nested(const char *item, const char *end, int depth)
{
    int is_list = *item == EMPTY_LIST;
    if (depth == DEPTH_MAX || end - item < 3 || (is_list && item[1] != MARK)) {
        return 0;
    }
    const char *at = first_within(item);
    while (at < end && !is_end_within(at)) {
        size_t bytes = 0;
        if (*at == MARK || *at == EMPTY_LIST) {
            bytes = bytes_of_nested(at, end, depth + 1);
        }
        else if (item_at(at, end, &bytes) == NO_ITEM) {
            return 0;
        }
        if (bytes == 0) {
            return 0;
        }
        at += bytes;
    }
    return at < end && *at == (is_list ? APPENDS : TUPLE) ? (size_t)(at + 1 - item) : 0;
}

int
item_at(const char *at, const char *end, size_t *bytes)
{
    size_t left = (size_t)(end - at);
    if (left < 2) {
        return NO_ITEM;
    }
    int kind;
    switch ((unsigned char)*at) {
    case MARK:
    case EMPTY_LIST:
        *bytes = bytes_of_nested(at, end, 0);
        return *bytes ? OTHERS : NO_ITEM;
    case TEXT:
        kind = left < 5 ? NO_ITEM : TEXTS;
        break;
    case SHORT_TEXT:
        kind = TEXTS;
        break;
    case LONG: /* pickle uses fewer bytes if they are enough */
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
    if (kind == NO_ITEM || (*bytes = bytes_of_item(at)) > left) {
        return NO_ITEM;
    }
    return kind;
}

int
is_number(const char *item)
{
    unsigned char sign = (unsigned char)*item;
    int is_int = sign == INT1 || sign == INT2 || sign == INT4 || sign == LONG;
    return is_int || sign == FLOAT || sign == NONE || sign == TRUE || sign == FALSE;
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

static PyObject *
value_of_nested(const char *item)
{
    PyObject *values = PyList_New(0);
    for (const char *at = first_within(item); values != NULL && !is_end_within(at); at += bytes_of_item(at)) {
        PyObject *value = value_of_item(at);
        if (value == NULL || PyList_Append(values, value) < 0) {
            Py_CLEAR(values);
        }
        Py_XDECREF(value);
    }
    if (values == NULL || *item == EMPTY_LIST) {
        return values;
    }
    PyObject *tuple = PyList_AsTuple(values);
    Py_DECREF(values);
    return tuple;
}

PyObject *
value_of_item(const char *item)
{
    size_t bytes;
    const char *text;
    uint64_t bits = 0;
    double number;
    switch ((unsigned char)*item) {
    case MARK:
    case EMPTY_LIST:
        return value_of_nested(item);
    case SHORT_TEXT:
    case TEXT:
        text = text_of_item(item, &bytes);
        return text_from(text, (Py_ssize_t)bytes, 0, "surrogatepass");
    case SHORT_BYTES:
    case BYTES:
        text = text_of_item(item, &bytes);
        return PyBytes_FromStringAndSize(text, (Py_ssize_t)bytes);
    case FLOAT:
        for (int place = 1; place < 9; place++) {
            bits = bits << 8 | (unsigned char)item[place];
        }
        memcpy(&number, &bits, 8);
        return PyFloat_FromDouble(number);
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

/* The end of a list of items of one kind, with their count; NULL: it is none. */
static const char *
end_of_list(const char *at, const char *end, int kind, Py_ssize_t *count)
{
    at = after_mark(at, end);
    if (at == NULL) {
        return NULL;
    }
    size_t bytes;
    for (*count = 0; item_at(at, end, &bytes) == kind; ++*count) {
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
    at = end_of_list(at, end, TEXTS, &lists->count);
    if (at != NULL && counts) {
        at = after_empty_list(at, end);
    }
    if (at == NULL) {
        return 0;
    }
    Py_ssize_t values;
    lists->value = at + 2;
    at = end_of_list(at, end, INTS, &values);
    if (at == NULL || values != lists->count || !is_last(at, end, counts ? 3 : 2)) {
        return 0;
    }
    lists->end = at + 2;
    return 1;
}

const char *
next_key(Lists *lists, size_t *bytes)
{
    const char *text = text_of_item(lists->key, bytes);
    lists->key = text + *bytes;
    return text;
}

int64_t
next_value(Lists *lists)
{
    const char *item = lists->value;
    lists->value += bytes_of_item(item);
    return int_of_item(item);
}

/* A recently created int: the lists of an inverted index repeat the same ints. */
typedef struct {
    PyObject *object;
    int64_t number;
} Known;

#define KNOWN_MAX (1 << 16)

/* What pickle calls its stack: values that are not in a list or tuple yet, and where open ones begin. */
typedef struct {
    PyObject **values;
    size_t count, room;
    size_t marks[DEPTH_MAX + 3];
    int depth;
    Known *known;
    uint64_t last_known; /* the capacity, a power of two, minus one */
    int64_t misses;      /* minus hits */
} Stack;

static PyObject *
int_for(Stack *stack, int64_t number)
{
    if (stack->misses > (int64_t)stack->last_known) { /* the cache could be full by now, and does not help */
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

/* 1: it is on the stack; -1: an exception. */
static int
push(Stack *stack, PyObject *value)
{
    if (value != NULL && stack->count == stack->room) {
        size_t room = 2 * stack->room + 256;
        PyObject **values = PyMem_Realloc(stack->values, room * sizeof *values);
        if (values == NULL) {
            Py_DECREF(value);
            PyErr_NoMemory();
            return -1;
        }
        stack->values = values;
        stack->room = room;
    }
    if (value == NULL) {
        return -1;
    }
    stack->values[stack->count++] = value;
    return 1;
}

/* The last values as a tuple, or as the items of the empty list before them. 1: it is on the stack; 0: there are not
 * so many, or no such list; -1: an exception. */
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
    return push(stack, made);
}

/* Read a run of ints, of which the lists of an inverted index mostly consist. 1: they are on the stack; -1: an
 * exception. */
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

/* Execute one opcode, and advance. 1: done; 0: this module does not write that opcode; -1: an exception. */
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
        default:
            done = push(stack, value_of_item(*at));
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
    Stack stack = {.last_known = 63};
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
    return value;
}

static char *
put_number(char *at, uint64_t number, int bytes)
{
    for (int place = 0; place < bytes; place++) {
        *at++ = (char)(number >> 8 * place);
    }
    return at;
}

static char *
put_data(char *at, const char *data, size_t bytes, int short_sign, int long_sign)
{
    int is_short = bytes < 256;
    *at++ = (char)(is_short ? short_sign : long_sign);
    at = put_number(at, bytes, is_short ? 1 : 4);
    memcpy(at, data, bytes);
    return at + bytes;
}

static char *
put_text(char *at, const char *text, size_t bytes)
{
    return put_data(at, text, bytes, SHORT_TEXT, TEXT);
}

static char *
put_key(char *at, const Slot *slot)
{
    char room[16];
    const char *text = characters_of(slot, room);
    size_t bytes = bytes_of(slot->kind);
    int ascii = bytes <= 16 ? ((slot->a | slot->b) & 0x8080808080808080u) == 0 : is_ascii(text, (Py_ssize_t)bytes);
    if (width_of(slot->kind) == 1 && ascii) {
        return put_text(at, text, bytes);
    }
    PyObject *key = str_of(slot);
    PyObject *encoded = key == NULL ? NULL : PyUnicode_AsEncodedString(key, "utf-8", "surrogatepass");
    Py_XDECREF(key);
    if (encoded == NULL) {
        return NULL;
    }
    at = put_text(at, PyBytes_AS_STRING(encoded), (size_t)PyBytes_GET_SIZE(encoded));
    Py_DECREF(encoded);
    return at;
}

static char *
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

char *
put_begin_of(char *at, PyObject *tuple_or_list)
{
    if (PyList_CheckExact(tuple_or_list)) {
        return put_mark(at);
    }
    *at++ = MARK;
    return at;
}

char *
put_end_of(char *at, PyObject *tuple_or_list)
{
    *at++ = PyList_CheckExact(tuple_or_list) ? APPENDS : TUPLE;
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

PyObject *
pickle_of(Slot *const *slots, Py_ssize_t count, int counts)
{
    size_t most = HEAD_BYTES + 16;
    for (Py_ssize_t at = 0; at < count; at++) {
        __builtin_prefetch(slots[at + PREFETCH_DISTANCE < count ? at + PREFETCH_DISTANCE : at]);
        most += 2 * bytes_of(slots[at]->kind) + 15; /* two bytes of UTF-8 for one of Latin-1, at most */
    }
    PyObject *made = PyBytes_FromStringAndSize(NULL, (Py_ssize_t)most);
    if (made == NULL) {
        return NULL;
    }
    char *to = put_mark(PyBytes_AS_STRING(made) + HEAD_BYTES);
    for (Py_ssize_t at = 0; at < count; at++) {
        const Slot *later = slots[at + PREFETCH_DISTANCE < count ? at + PREFETCH_DISTANCE : at];
        __builtin_prefetch(bytes_of(later->kind) > 16 ? (const void *)(uintptr_t)later->b : later);
        to = put_key(to, slots[at]);
        if (to == NULL) {
            Py_DECREF(made);
            return NULL;
        }
    }
    to = put_end_of_list(to);
    if (counts) {
        to = put_empty_list(to);
    }
    to = put_mark(to);
    for (Py_ssize_t at = 0; at < count; at++) {
        __builtin_prefetch(slots[at + PREFETCH_DISTANCE < count ? at + PREFETCH_DISTANCE : at]);
        to = put_value(to, slots[at]->sum);
    }
    return finish_pickle(made, put_end_of_list(to), counts ? 3 : 2);
}

int
init_out_buffer(OutBuffer *out)
{
    Py_ssize_t size = 1 << 12;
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
make_room(OutBuffer *out, size_t bytes)
{
    if ((size_t)(out->end - out->to) >= bytes) {
        return 1;
    }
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
    if (make_room(out, (size_t)bytes + 5) < 0) {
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
write_number(OutBuffer *out, PyObject *value)
{
    if (make_room(out, 10) < 0) {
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
        for (int place = 56; place >= 0; place -= 8) {
            *out->to++ = (char)(bits >> place);
        }
        return 1;
    }
    if (value != Py_None && !PyBool_Check(value)) {
        return 0;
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
    return write_number(out, value);
}

/* Write a list or tuple of numbers. If it contains text, pickle must write it, because it finds repeated texts. */
static int
write_numbers(OutBuffer *out, PyObject *sequence)
{
    int is_list = PyList_CheckExact(sequence);
    if (!is_list && !PyTuple_CheckExact(sequence)) {
        return 0;
    }
    Py_ssize_t count = PySequence_Fast_GET_SIZE(sequence);
    PyObject **items = PySequence_Fast_ITEMS(sequence);
    if (make_room(out, 3) < 0) {
        return -1;
    }
    if (is_list) {
        *out->to++ = EMPTY_LIST;
    }
    if (is_list ? count > 0 : count > 3) {
        *out->to++ = MARK;
    }
    for (Py_ssize_t at = 0; at < count; at++) {
        int written = write_number(out, items[at]);
        if (written <= 0) {
            return written;
        }
    }
    if (make_room(out, 1) < 0) {
        return -1;
    }
    static const unsigned char ends[] = {EMPTY_TUPLE, TUPLE1, TUPLE2, TUPLE3};
    if (!is_list || count > 0) {
        *out->to++ = (char)(is_list ? APPENDS : count > 3 ? TUPLE : ends[count]);
    }
    return 1;
}

static int
write_list(OutBuffer *out, PyObject *list)
{
    Py_ssize_t count = PyList_GET_SIZE(list);
    if (make_room(out, 3) < 0) {
        return -1;
    }
    *out->to++ = EMPTY_LIST;
    if (count == 0) {
        return 1;
    }
    *out->to++ = MARK;
    PyObject **items = ((PyListObject *)list)->ob_item;
    for (Py_ssize_t at = 0; at < count; at++) {
        if (at + PREFETCH_DISTANCE < count) {
            __builtin_prefetch(items[at + PREFETCH_DISTANCE]);
            __builtin_prefetch((char *)items[at + PREFETCH_DISTANCE] + 64);
        }
        int written = write_item(out, items[at]);
        if (written == 0) {
            written = write_numbers(out, items[at]);
        }
        if (written <= 0) {
            return written;
        }
    }
    if (make_room(out, 3) < 0) {
        return -1;
    }
    *out->to++ = APPENDS;
    return 1;
}

PyObject *
pickle_of_lists(PyObject *const *lists, Py_ssize_t count)
{
    OutBuffer out;
    if (init_out_buffer(&out) < 0) {
        return NULL;
    }
    out.to += HEAD_BYTES;
    int written = 1;
    for (Py_ssize_t at = 0; at < count && written > 0; at++) {
        written = write_list(&out, lists[at]);
    }
    if (written > 0 && make_room(&out, 2) < 0) {
        written = -1;
    }
    if (written <= 0) {
        Py_XDECREF(out.bytes);
        return written < 0 ? NULL : Py_NewRef(Py_None);
    }
    return finish_pickle(out.bytes, out.to, (int)count);
}
