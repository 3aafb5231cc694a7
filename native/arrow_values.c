/* See arrow_values.h. */

#include "arrow_values.h"
#include "text_cache.h"

#define NUMBER_BITS 12
#define DECIMAL_MISSES_MAX 256 /* like CACHE_MISSES_MAX, but for the decimal cache */
#define FIRST_DAY (-719162)    /* range of Python's dates, in days since 1970-01-01 */
#define LAST_DAY 2932896
#define DAY_US INT64_C(86400000000)
#define VIEW_BYTES 16
#define INLINE_BYTES_MAX 12

/* Array kinds. The codes must match plain_columns.py. */
enum { SIGNED = 'i', UNSIGNED = 'u', FLOAT = 'f', TEXT = 's', VIEW = 'v', DATE = 'd', TIMESTAMP = 't', DECIMAL = 'D' };

typedef struct {
    int64_t number;
    int scale;
    PyObject *value;
} CachedNumber;

typedef struct {
    PyObject_HEAD
    int kind;
    Py_ssize_t width; /* size in bytes of a number, a string view or a string offset */
    int scale;        /* decimal places of a decimal, or of a timestamp's seconds */
    PyObject *type;   /* Python class of the decimals, dates or timestamps */
    Py_ssize_t offset, rows;
    Py_buffer valid, items; /* validity bitmap (empty if there are no nulls) and data */
    Py_buffer *texts;
    Py_ssize_t text_count;
    int misses;
} Array;

static PyTypeObject *array_type;

/* All arrays share these caches, because mostly the same values repeat in every batch. */
static CachedNumber dates[1 << NUMBER_BITS], decimals[1 << NUMBER_BITS];
static TextCache text_cache;

#define READ(type, at) (*(type *)memcpy(&(type){0}, at, sizeof(type)))

static inline int64_t
signed_at(const char *at, Py_ssize_t width)
{
    return width == 8   ? READ(int64_t, at)
           : width == 4 ? READ(int32_t, at)
           : width == 2 ? READ(int16_t, at)
                        : READ(int8_t, at);
}

/* Write a number's sign and digits so that they end at ``end``, and return a pointer to the first character. */
static inline char *
put_digits_before(char *end, int64_t number)
{
    uint64_t rest = number < 0 ? -(uint64_t)number : (uint64_t)number;
    do {
        *--end = (char)('0' + rest % 10);
    } while (rest /= 10);
    if (number < 0) {
        *--end = '-';
    }
    return end;
}

/* Create a Decimal from its string form, because only that is exact in every decimal context. */
static PyObject *
new_decimal(const Array *array, int64_t number)
{
    char digits[48], *end = digits + sizeof digits, *start = put_digits_before(end, -(int64_t)array->scale);
    *--start = 'E';
    start = put_digits_before(start, number);
    PyObject *text = PyUnicode_New(end - start, 127);
    if (text == NULL) {
        return NULL;
    }
    memcpy(PyUnicode_1BYTE_DATA(text), start, (size_t)(end - start));
    PyObject *value = PyObject_CallOneArg(array->type, text);
    Py_DECREF(text);
    return value;
}

/* Write the 4-byte state from which pickle reconstructs a date. This is Howard Hinnant's civil_from_days algorithm,
 * in which years start in March. */
static void
put_day(char *state, int64_t days)
{
    int since_zero = (int)days + 719468, era = since_zero / 146097, of_era = since_zero % 146097;
    int years = (of_era - of_era / 1460 + of_era / 36524 - of_era / 146096) / 365;
    int of_year = of_era - (365 * years + years / 4 - years / 100), months = (5 * of_year + 2) / 153;
    int year = 400 * era + years + (months >= 10), month = (months + 2) % 12 + 1;
    memcpy(state, (unsigned char[]){year >> 8, year & 255, month, of_year - (153 * months + 2) / 5 + 1}, 4);
}

static PyObject *
new_date(const Array *array, int64_t days)
{
    char state[4];
    put_day(state, days);
    return PyObject_CallFunction(array->type, "y#", state, (Py_ssize_t)sizeof state);
}

static inline int64_t
unit_us(const Array *array)
{
    return array->scale == 6 ? 1 : array->scale == 3 ? 1000 : 1000000;
}

static PyObject *
new_datetime(const Array *array, int64_t units)
{
    int64_t per_day = DAY_US / unit_us(array), rest = units % per_day;
    int64_t of_day_us = (rest < 0 ? rest + per_day : rest) * unit_us(array);
    int seconds = (int)(of_day_us / 1000000), us = (int)(of_day_us % 1000000);
    unsigned char state[10] = {[4] = seconds / 3600, seconds / 60 % 60, seconds % 60, us >> 16,
                               us >> 8 & 255,        us & 255};
    put_day((char *)state, units / per_day - (rest < 0));
    return PyObject_CallFunction(array->type, "y#", state, (Py_ssize_t)sizeof state);
}

static inline PyObject *
cached_number(Array *array, int64_t number)
{
    if (array->misses > DECIMAL_MISSES_MAX) {
        return new_decimal(array, number);
    }
    int is_date = array->kind == DATE;
    CachedNumber *slot = is_date ? &dates[(uint64_t)number % Py_ARRAY_LENGTH(dates)]
                                 : &decimals[(uint64_t)number * 0x9e3779b97f4a7c15u >> (64 - NUMBER_BITS)];
    if (slot->value != NULL && slot->number == number && slot->scale == array->scale) {
        array->misses -= array->misses > 0;
        return Py_NewRef(slot->value);
    }
    array->misses += !is_date;
    PyObject *value = is_date ? new_date(array, number) : new_decimal(array, number);
    if (value != NULL) {
        slot->number = number;
        slot->scale = array->scale;
        Py_XSETREF(slot->value, Py_NewRef(value));
    }
    return value;
}

static PyObject *
raise_outside(void)
{
    return PyErr_Format(PyExc_ValueError, "a text is outside of its buffer");
}

static inline PyObject *
text_in(Array *array, const Py_buffer *buffer, int64_t start, int64_t length)
{
    if (start < 0 || length < 0 || length > buffer->len - start) {
        return raise_outside();
    }
    const char *data = buffer->len ? buffer->buf : "";
    return cached_text(&text_cache, &array->misses, data + start, length, data + buffer->len, NULL);
}

/* Decode an Arrow string view. A view holds the length, followed by either the string itself or its prefix, buffer
 * index and offset. */
static inline PyObject *
text_of_view(Array *array, const char *view)
{
    int32_t length = READ(int32_t, view), buffer = READ(int32_t, view + 8);
    if (length <= INLINE_BYTES_MAX) {
        return text_in(array, &array->items, view + 4 - (const char *)array->items.buf, length);
    }
    int has_buffer = 0 <= buffer && buffer < array->text_count;
    return has_buffer ? text_in(array, &array->texts[buffer], READ(int32_t, view + 12), length) : raise_outside();
}

static inline int
is_null(const Array *array, Py_ssize_t row)
{
    return array->valid.len && !(((const unsigned char *)array->valid.buf)[row / 8] >> row % 8 & 1);
}

static PyObject *
array_at(Array *array, Py_ssize_t index)
{
    if (index < 0 || index >= array->rows) {
        return PyErr_Format(PyExc_IndexError, "there is no such row");
    }
    Py_ssize_t row = array->offset + index;
    if (is_null(array, row)) {
        Py_RETURN_NONE;
    }
    Py_ssize_t width = array->width;
    const char *at = (const char *)array->items.buf + row * width;
    if (array->kind == VIEW) {
        return text_of_view(array, at);
    }
    if (width == 16) {
        return cached_number(array, (int64_t)read_wide(at).low);
    }
    int64_t number = signed_at(at, width), end;
    switch (array->kind) {
    case SIGNED:
        return PyLong_FromLongLong(number);
    case UNSIGNED:
        return PyLong_FromUnsignedLongLong((uint64_t)number & UINT64_MAX >> (64 - 8 * width));
    case FLOAT:
        return PyFloat_FromDouble(width == 4 ? READ(float, at) : READ(double, at));
    case TEXT:
        end = signed_at(at + width, width);
        return 0 <= number && number <= end ? text_in(array, array->texts, number, end - number) : raise_outside();
    case TIMESTAMP:
        return new_datetime(array, number);
    default:
        return cached_number(array, number);
    }
}

static int
fits_description(const Array *array)
{
    Py_ssize_t width = array->width, offset = array->offset, rows = array->rows;
    int kind = array->kind, is_word = width == 4 || width == 8;
    int is_known = kind == SIGNED || kind == UNSIGNED ? is_word || width == 1 || width == 2
                   : kind == VIEW                     ? width == VIEW_BYTES
                   : kind == DECIMAL                  ? is_word || width == 16
                   : kind == TEXT                     ? is_word && array->text_count == 1
                                                      : is_word && (kind == FLOAT || kind == DATE || kind == TIMESTAMP);
    size_t end = (size_t)offset + (size_t)rows;
    return is_known && offset >= 0 && rows >= 0 && end + (kind == TEXT) <= (size_t)(array->items.len / width) &&
           (!array->valid.len || (end + 7) / 8 <= (size_t)array->valid.len);
}

/* Return whether every decimal fits in 64 bits, and every date or timestamp is within Python's date range. */
static int
has_plain_numbers(const Array *array)
{
    int is_wide = array->kind == DECIMAL && array->width == 16;
    if (!is_wide && array->kind != DATE && array->kind != TIMESTAMP) {
        return 1;
    }
    int64_t per_day = array->kind == TIMESTAMP ? DAY_US / unit_us(array) : 1;
    int64_t minimum = FIRST_DAY * per_day, end = (LAST_DAY + 1) * per_day;
    for (Py_ssize_t row = array->offset; row < array->offset + array->rows; row++) {
        const char *at = (const char *)array->items.buf + row * array->width;
        int64_t number = is_wide ? 0 : signed_at(at, array->width);
        if (!(is_wide ? fits_int64(read_wide(at)) : minimum <= number && number < end) && !is_null(array, row)) {
            return 0;
        }
    }
    return 1;
}

/* Acquire the array's string data buffers. Return -1 with an exception set on failure. */
static int
take_texts(Array *array, PyObject *texts)
{
    if ((array->texts = PyMem_New(Py_buffer, PyTuple_GET_SIZE(texts) + 1)) == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    for (Py_ssize_t at = 0; at < PyTuple_GET_SIZE(texts); array->text_count = ++at) {
        if (PyObject_GetBuffer(PyTuple_GET_ITEM(texts, at), &array->texts[at], PyBUF_SIMPLE) < 0) {
            return -1;
        }
    }
    return 0;
}

static void
array_dealloc(Array *array)
{
    PyTypeObject *type = Py_TYPE(array);
    while (array->text_count) {
        PyBuffer_Release(&array->texts[--array->text_count]);
    }
    PyMem_Free(array->texts);
    PyBuffer_Release(&array->valid);
    PyBuffer_Release(&array->items);
    Py_XDECREF(array->type);
    type->tp_free(array);
    Py_DECREF(type);
}

static Py_ssize_t
array_length(Array *array)
{
    return array->rows;
}

static PyObject *
arrow_values(PyObject *Py_UNUSED(module), PyObject *args)
{
    PyObject *type, *texts;
    Array *array = (Array *)array_type->tp_alloc(array_type, 0);
    if (array == NULL ||
        !PyArg_ParseTuple(args, "CniOnny*y*O!", &array->kind, &array->width, &array->scale, &type, &array->offset,
                          &array->rows, &array->valid, &array->items, &PyTuple_Type, &texts) ||
        take_texts(array, texts) < 0) {
        Py_XDECREF(array);
        return NULL;
    }
    array->type = Py_NewRef(type);
    if (fits_description(array) && has_plain_numbers(array)) {
        return (PyObject *)array;
    }
    Py_DECREF(array);
    Py_RETURN_NONE;
}

static PyType_Slot array_slots[] = {
    {Py_tp_dealloc, array_dealloc},
    {Py_sq_length, array_length},
    {Py_sq_item, array_at},
    {0, NULL},
};

static PyType_Spec array_spec = {
    .name = "map_reduce._kernel.ArrowValues",
    .basicsize = sizeof(Array),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE | Py_TPFLAGS_DISALLOW_INSTANTIATION,
    .slots = array_slots,
};

static PyMethodDef functions[] = {
    {"arrow_values", arrow_values, METH_VARARGS, NULL},
    {NULL, NULL, 0, NULL},
};

int
add_arrow_values(PyObject *module)
{
    if (add_type(module, &array_spec) < 0) {
        return -1;
    }
    array_type = (PyTypeObject *)PyObject_GetAttrString(module, "ArrowValues");
    return array_type == NULL ? -1 : PyModule_AddFunctions(module, functions);
}
