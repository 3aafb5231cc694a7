/* See decimals.h. */

#include "decimals.h"

static const char TAIL[2] = "\x85R";

#define RECENT_BITS 10

typedef struct {
    uint64_t word; /* the Decimal's string form, padded with zeros */
    PyObject *value;
} RecentDecimal;

/* Cache of recently unpickled short Decimals. Values such as quantities and rates repeat, and a lookup is much
 * faster than creating a Decimal. */
static RecentDecimal recent[1 << RECENT_BITS];

typedef struct {
    PyObject *value, *text;
} WrittenDecimal;

/* Cache of the strings of recently pickled Decimals, keyed by object address. This works because readers reuse one
 * object for a repeated value. */
static WrittenDecimal recently_written[1 << RECENT_BITS];

static inline size_t
slot_index(uint64_t word)
{
    return (size_t)(word * 0x9e3779b97f4a7c15u >> (64 - RECENT_BITS));
}

/* Return str(value), from the cache if possible. Return NULL with an exception set on failure. */
static PyObject *
text_of(PyObject *value)
{
    WrittenDecimal *slot = &recently_written[slot_index((uintptr_t)value)];
    if (slot->value == value) {
        return Py_NewRef(slot->text);
    }
    PyObject *text = PyObject_Str(value);
    if (text != NULL && Py_REFCNT(value) > 1 && PyUnicode_GET_LENGTH(text) <= UINT8_MAX) {
        Py_XSETREF(slot->value, Py_NewRef(value));
        Py_XSETREF(slot->text, Py_NewRef(text));
    }
    return text;
}

/* Return a borrowed reference to decimal.Decimal, which is imported on first use. Return NULL with an exception set
 * on failure. */
static PyObject *
decimal_class(void)
{
    static PyObject *found;
    if (found == NULL) {
        PyObject *module = PyImport_ImportModule("decimal");
        found = module == NULL ? NULL : PyObject_GetAttrString(module, "Decimal");
        Py_XDECREF(module);
    }
    return found;
}

int
put_decimal(char **at, PyObject *object)
{
    if (strcmp(Py_TYPE(object)->tp_name, "decimal.Decimal") != 0) {
        return 0;
    }
    PyObject *class = decimal_class();
    if (class != (PyObject *)Py_TYPE(object)) {
        return class == NULL ? -1 : 0;
    }
    Py_ssize_t length;
    PyObject *text = text_of(object);
    const char *characters = text == NULL ? NULL : PyUnicode_AsUTF8AndSize(text, &length);
    int written = characters == NULL ? -1 : length <= UINT8_MAX;
    if (written > 0) {
        char *to = (char *)memcpy(*at, DECIMAL_HEAD, DECIMAL_HEAD_BYTES) + DECIMAL_HEAD_BYTES;
        *to++ = (char)length;
        memcpy(to, characters, (size_t)length);
        memcpy(to + length, TAIL, sizeof TAIL);
        *at = to + length + sizeof TAIL;
    }
    Py_XDECREF(text);
    return written;
}

int
has_decimal(const char *at, const char *end)
{
    size_t left = (size_t)(end - at);
    return left > DECIMAL_HEAD_BYTES && !memcmp(at, DECIMAL_HEAD, DECIMAL_HEAD_BYTES) && left >= bytes_of_decimal(at) &&
           !memcmp(at + bytes_of_decimal(at) - sizeof TAIL, TAIL, sizeof TAIL);
}

PyObject *
value_of_decimal(const char *item)
{
    PyObject *class = decimal_class();
    const char *characters = item + DECIMAL_HEAD_BYTES + 1;
    size_t length = (unsigned char)characters[-1];
    uint64_t word = 0;
    /* NaNs bypass the cache, because each NaN must be a distinct object. */
    if (length <= sizeof word && memchr(characters, 'N', length) == NULL) {
        memcpy(&word, characters, length);
    }
    RecentDecimal *slot = &recent[slot_index(word)];
    if (word != 0 && slot->word == word) {
        return Py_NewRef(slot->value);
    }
    PyObject *text = class == NULL ? NULL : PyUnicode_DecodeUTF8(characters, (Py_ssize_t)length, NULL);
    PyObject *value = text == NULL ? NULL : PyObject_CallOneArg(class, text);
    Py_XDECREF(text);
    if (word != 0 && value != NULL) {
        slot->word = word;
        Py_XSETREF(slot->value, Py_NewRef(value));
    }
    return value;
}
