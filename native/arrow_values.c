/* See arrow_values.h. */

#include "arrow_values.h"
#include "text_cache.h"

#define NUMBER_BITS 12
#define DECIMAL_MISSES_MAX 256    /* as CACHE_MISSES_MAX */
#define FIRST_DAY (-719162) /* the range of Python's dates, counted from 1970-01-01 */
#define LAST_DAY 2932896
#define DAY_US INT64_C(86400000000)
#define VIEW_BYTES 16
#define INLINE_BYTES_MAX 12

/* The kinds of arrays, as in plain_columns.py. */
enum { SIGNED = 'i', UNSIGNED = 'u', FLOAT = 'f', TEXT = 's', VIEW = 'v', DATE = 'd', TIMESTAMP = 't', DECIMAL = 'D' };

typedef struct {
    int64_t number;
    PyObject *value;
} CachedNumber;

typedef struct {
    int kind;
    Py_ssize_t width;       /* the bytes of a number, a view, or the position of a text */
    int scale;              /* the decimal places of a decimal, or of the seconds of a timestamp */
    PyObject *type;         /* the class of decimals, dates or timestamps */
    Py_buffer valid, items; /* without the former, there are no nulls */
    Py_buffer *texts;
    Py_ssize_t text_count;
    TextCache *text_cache;
    int misses;
    int defers;             /* whether decimals may stay texts */
    CachedNumber *numbers;
} Array;

/* The dates of a column are nearly the same in each batch, so they are kept from call to call. */
static CachedNumber dates[1 << NUMBER_BITS];

#define READ(type, at) (*(type *)memcpy(&(type){0}, at, sizeof(type)))

static inline int64_t
signed_at(const char *at, Py_ssize_t width)
{
    return width == 8 ? READ(int64_t, at) : width == 4 ? READ(int32_t, at) : width == 2 ? READ(int16_t, at)
                                                                                        : READ(int8_t, at);
}

/* Write the digits and the sign of a number before ``end``, and return their start. */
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

/* Only a text gives an exact Decimal in every context. */
static PyObject *
new_decimal(const Array *array, int64_t number, int stays_text)
{
    char digits[48], *end = digits + sizeof digits, *start = put_digits_before(end, -(int64_t)array->scale);
    *--start = 'E';
    start = put_digits_before(start, number);
    PyObject *text = PyUnicode_New(end - start, 127);
    if (text == NULL) {
        return NULL;
    }
    memcpy(PyUnicode_1BYTE_DATA(text), start, (size_t)(end - start));
    if (stays_text) {
        return text;
    }
    PyObject *value = PyObject_CallOneArg(array->type, text);
    Py_DECREF(text);
    return value;
}

/* Write the 4 bytes by which pickle makes a date. 0: Python has no such date. The method is Howard Hinnant's
 * civil_from_days, whose years begin in March. */
static int
put_day(char *state, int64_t days)
{
    if (days < FIRST_DAY || days > LAST_DAY) {
        return 0;
    }
    int since_zero = (int)days + 719468, era = since_zero / 146097, of_era = since_zero % 146097;
    int years = (of_era - of_era / 1460 + of_era / 36524 - of_era / 146096) / 365;
    int of_year = of_era - (365 * years + years / 4 - years / 100), months = (5 * of_year + 2) / 153;
    int year = 400 * era + years + (months >= 10), month = (months + 2) % 12 + 1;
    memcpy(state, (unsigned char[]){year >> 8, year & 255, month, of_year - (153 * months + 2) / 5 + 1}, 4);
    return 1;
}

/* Here and below, NULL without an exception means that the value is not plain. */
static PyObject *
new_date(const Array *array, int64_t days)
{
    char state[4];
    return put_day(state, days) ? PyObject_CallFunction(array->type, "y#", state, (Py_ssize_t)sizeof state) : NULL;
}

static PyObject *
new_datetime(const Array *array, int64_t units)
{
    int64_t unit_us = array->scale == 6 ? 1 : array->scale == 3 ? 1000 : 1000000, per_day = DAY_US / unit_us;
    int64_t rest = units % per_day, of_day_us = (rest < 0 ? rest + per_day : rest) * unit_us;
    int seconds = (int)(of_day_us / 1000000), us = (int)(of_day_us % 1000000);
    unsigned char state[10] = {[4] = seconds / 3600, seconds / 60 % 60, seconds % 60, us >> 16, us >> 8 & 255, us & 255};
    if (!put_day((char *)state, units / per_day - (rest < 0))) {
        return NULL;
    }
    return PyObject_CallFunction(array->type, "y#", state, (Py_ssize_t)sizeof state);
}

static inline PyObject *
cached_number(Array *array, int64_t number)
{
    if (array->misses > DECIMAL_MISSES_MAX) {
        return new_decimal(array, number, array->defers);
    }
    int is_date = array->kind == DATE;
    CachedNumber *place = is_date ? &dates[(uint64_t)number % Py_ARRAY_LENGTH(dates)]
                                  : &array->numbers[(uint64_t)number * 0x9e3779b97f4a7c15u >> (64 - NUMBER_BITS)];
    if (place->value != NULL && place->number == number) {
        array->misses -= array->misses > 0;
        return Py_NewRef(place->value);
    }
    array->misses += !is_date;
    PyObject *value = is_date ? new_date(array, number) : new_decimal(array, number, 0);
    if (value != NULL) {
        place->number = number;
        Py_XSETREF(place->value, Py_NewRef(value));
    }
    return value;
}

static inline PyObject *
text_in(Array *array, const Py_buffer *buffer, int64_t start, int64_t length)
{
    if (start < 0 || length < 0 || length > buffer->len - start) {
        return NULL;
    }
    const char *data = buffer->len ? buffer->buf : "";
    return cached_text(array->text_cache, &array->misses, data + start, length, data + buffer->len, NULL);
}

/* A view has the length, and then either the text, or its first bytes, its buffer and its position. */
static inline PyObject *
text_of_view(Array *array, const char *view)
{
    int32_t length = READ(int32_t, view), buffer = READ(int32_t, view + 8);
    if (length <= INLINE_BYTES_MAX) {
        return text_in(array, &array->items, view + 4 - (const char *)array->items.buf, length);
    }
    int has_buffer = 0 <= buffer && buffer < array->text_count;
    return has_buffer ? text_in(array, &array->texts[buffer], READ(int32_t, view + 12), length) : NULL;
}

static inline PyObject *
value_at(Array *array, Py_ssize_t row)
{
    if (array->valid.len && !(((const unsigned char *)array->valid.buf)[row / 8] >> row % 8 & 1)) {
        Py_RETURN_NONE;
    }
    Py_ssize_t width = array->width;
    const char *at = (const char *)array->items.buf + row * width;
    if (array->kind == VIEW) {
        return text_of_view(array, at);
    }
    if (width == 16) {
        Wide wide = read_wide(at);
        return fits_int64(wide) ? cached_number(array, (int64_t)wide.low) : NULL;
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
        return 0 <= number && number <= end ? text_in(array, array->texts, number, end - number) : NULL;
    case TIMESTAMP:
        return new_datetime(array, number);
    default:
        return cached_number(array, number);
    }
}

static int
fits_description(const Array *array, Py_ssize_t offset, Py_ssize_t rows)
{
    Py_ssize_t width = array->width;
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

/* Take the buffers of the texts, and make the cache. -1: an exception. */
static int
prepare(Array *array, PyObject *texts)
{
    int is_text = array->kind == TEXT || array->kind == VIEW, is_decimal = array->kind == DECIMAL;
    array->texts = PyMem_New(Py_buffer, PyTuple_GET_SIZE(texts) + 1);
    array->text_cache = is_text ? PyMem_Calloc(1, sizeof(TextCache)) : NULL;
    array->numbers = is_decimal ? PyMem_Calloc(1 << NUMBER_BITS, sizeof(CachedNumber)) : NULL;
    if (array->texts == NULL || (is_text && array->text_cache == NULL) || (is_decimal && array->numbers == NULL)) {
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
release(Array *array)
{
    if (array->text_cache != NULL) {
        clear_text_cache(array->text_cache);
    }
    for (size_t at = 0; array->numbers != NULL && at < 1 << NUMBER_BITS; at++) {
        Py_XDECREF(array->numbers[at].value);
    }
    while (array->text_count) {
        PyBuffer_Release(&array->texts[--array->text_count]);
    }
    PyMem_Free(array->text_cache);
    PyMem_Free(array->numbers);
    PyMem_Free(array->texts);
    PyBuffer_Release(&array->valid);
    PyBuffer_Release(&array->items);
}

static PyObject *
list_values(Array *array, Py_ssize_t offset, Py_ssize_t rows)
{
    PyObject *values = fits_description(array, offset, rows) ? PyList_New(rows) : NULL;
    for (Py_ssize_t row = 0; values != NULL && row < rows; row++) {
        PyObject *value = value_at(array, offset + row);
        if (value == NULL) {
            Py_CLEAR(values);
        }
        else {
            PyList_SET_ITEM(values, row, value);
        }
    }
    if (values == NULL && PyErr_Occurred() && PyErr_ExceptionMatches(PyExc_UnicodeDecodeError)) {
        PyErr_Clear();
    }
    return values != NULL || PyErr_Occurred() ? values : Py_NewRef(Py_None);
}

PyObject *
arrow_values(PyObject *Py_UNUSED(module), PyObject *args)
{
    Array array = {0};
    Py_ssize_t offset, rows;
    PyObject *texts;
    if (!PyArg_ParseTuple(args, "CniOnny*y*O!p", &array.kind, &array.width, &array.scale, &array.type, &offset,
                          &rows, &array.valid, &array.items, &PyTuple_Type, &texts, &array.defers)) {
        return NULL;
    }
    PyObject *values = prepare(&array, texts) < 0 ? NULL : list_values(&array, offset, rows);
    release(&array);
    return values;
}
