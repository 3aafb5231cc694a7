/* ColumnGroups groups the rows of Cells (cells.h) by key. reducers/columns.py documents its methods.
 *
 * add() assigns an id to each distinct key and string, and appends the unboxed values to a log. The aggregation
 * methods return a list with one item per key, such as its sum or its largest values. They first order the log by
 * key with a stable counting sort, so each key's values are contiguous and keep their order. If rows have several
 * values, choose() selects the one that these methods use.
 *
 * The aggregation methods do not implement the reducers' rules for unusual values. If a key has such values, they
 * return all its values instead.
 */

#include "column_groups.h"

#include <math.h>

#include "numbering.h"

#define HASH_BATCH_SIZE 32
/* Rows can share an encoded key. Keys at word offsets below this limit are looked up only once per add(). */
#define KEYS_REMEMBERED 8192
#define PARTIALS_MAX 3    /* doubles needed to represent a 127-bit sum exactly */
#define SPREAD_MAX 49     /* maximum exponent range: 126 bits, minus 53 for the significand and 24 for the row count */
#define EXPONENT_MAX 2000 /* maximum biased exponent; sums of larger floats can overflow */
#define BEST_MAX 128      /* if more top values are requested, all values are returned */
#define EXACT_INT_MAX ((int64_t)1 << 53)

#pragma pack(push, 4)
typedef struct {
    uint64_t bits; /* the value; for a string, its id */
    uint32_t key : 24, kind : 8;
} Value;
#pragma pack(pop)

#define ROWS_MAX ((size_t)1 << 24) /* ensures that a key's id fits in the 24 bits of Value.key */

typedef struct {
    PyObject_HEAD
    uint64_t seeds[2];
    PyObject *decode; /* callable that converts a coded cell's kind and integer to a Python value */
    int tuple_length; /* length of tuple keys; 0 if the key is a single cell */
    int counts;       /* whether every value is replaced by 1 */
    int is_busy;      /* set while a method that can run Python code is using the arrays */
    Numbering keys, texts;
    int width;       /* values per row */
    int chosen;      /* index of the value that is sorted and aggregated */
    int skips_nulls; /* whether sorting omits nulls */
    int has_nulls;   /* whether the log contains any null */
    Value *log;      /* all values, in row-major order */
    size_t rows, capacity;
    Value *sorted;      /* the chosen values, ordered by key; NULL until needed */
    uint32_t *ends;     /* key id -> end offset of its values in ``sorted`` */
    PyObject **strings; /* string id -> str object; NULL until needed */
    size_t string_count;
} ColumnGroups;

/* The values of one key, together with the arguments of the aggregation method. */
typedef struct {
    ColumnGroups *groups;
    const Value *values;
    size_t count;
    Py_ssize_t count_max;
    int from_end;
} Group;

static void
forget_order(ColumnGroups *groups)
{
    PyMem_RawFree(groups->sorted);
    PyMem_RawFree(groups->ends);
    groups->sorted = NULL;
    groups->ends = NULL;
}

static void
forget_results(ColumnGroups *groups)
{
    for (size_t at = 0; at < groups->string_count; at++) {
        Py_XDECREF(groups->strings[at]);
    }
    PyMem_RawFree(groups->strings);
    groups->strings = NULL;
    groups->string_count = 0;
    forget_order(groups);
}

static int
is_idle(const ColumnGroups *groups)
{
    if (groups->is_busy) {
        PyErr_SetString(PyExc_RuntimeError, "the groups are in use");
    }
    return !groups->is_busy;
}

/* Return the cached id of a row's key, or -1. ``known`` maps a word offset to 1 + the key's id, or to 0 if unknown. */
static inline int64_t
known_number(const uint32_t *known, const Row *row)
{
    return row->key_at < KEYS_REMEMBERED ? (int64_t)known[row->key_at] - 1 : -1;
}

/* Append a row's values to the log. Return -1 with an exception set on failure. */
static inline int
log_row(ColumnGroups *groups, const Cells *cells, const Row *row, uint32_t hash, uint32_t *known)
{
    int64_t key = known_number(known, row);
    if (key < 0) {
        if ((key = number_of(&groups->keys, cells->words + row->key_at, row->key_words, hash)) < 0) {
            return -1;
        }
        if (row->key_at < KEYS_REMEMBERED) {
            known[row->key_at] = (uint32_t)key + 1;
        }
    }
    Value *logged = groups->log + groups->rows * (size_t)groups->width;
    for (const Row *end = row + groups->width; row < end; row++) {
        Value value = {.bits = groups->counts ? 1 : row->bits, .kind = groups->counts ? CELL_INT : row->kind};
        if (value.kind == CELL_TEXT) {
            const uint64_t *text = cells->words + row->bits;
            size_t count = encoded_words(*text);
            int64_t number = number_of(&groups->texts, text, count, hash_words(groups->seeds, text, count));
            if (number < 0) {
                return -1;
            }
            value.bits = (uint64_t)number;
        }
        value.key = (uint32_t)key;
        groups->has_nulls |= value.kind == CELL_NULL;
        *logged++ = value;
    }
    groups->rows++;
    return 0;
}

static inline Value
chosen_value(const ColumnGroups *groups, size_t row)
{
    return groups->log[row * (size_t)groups->width + (size_t)groups->chosen];
}

static PyObject *
groups_add(ColumnGroups *groups, PyObject *args)
{
    Cells *cells;
    Py_ssize_t start, end;
    if (!PyArg_ParseTuple(args, "Onn", &cells, &start, &end) || !is_idle(groups) ||
        !is_cells(PyType_GetModule(Py_TYPE(groups)), (PyObject *)cells)) {
        return NULL;
    }
    Py_ssize_t width = groups->width;
    if (start < 0 || end < start || cells->width != width || end > (Py_ssize_t)cells->row_count / width ||
        Py_MAX(1, cells->keys) != Py_MAX(1, groups->tuple_length) || groups->rows + (size_t)(end - start) > ROWS_MAX) {
        PyErr_SetString(PyExc_ValueError, "the rows do not fit these groups");
        return NULL;
    }
    forget_results(groups);
    if (reserve(&groups->log, &groups->capacity, groups->rows + (size_t)(end - start), (size_t)width * sizeof(Value)) <
        0) {
        return NULL;
    }
    uint32_t known[KEYS_REMEMBERED] = {0};
    for (; start < end; start += HASH_BATCH_SIZE) {
        const Row *rows = cells->rows + start * width;
        Py_ssize_t count = Py_MIN(HASH_BATCH_SIZE, end - start);
        uint32_t hashes[HASH_BATCH_SIZE];
        for (Py_ssize_t at = 0; at < count; at++) {
            const Row *row = &rows[at * width];
            int is_new = row->key_words && known_number(known, row) < 0;
            hashes[at] = is_new ? hash_words(groups->seeds, cells->words + row->key_at, row->key_words) : 0;
            prefetch_slot(&groups->keys, hashes[at]);
        }
        for (Py_ssize_t at = 0; at < count; at++) {
            if (rows[at * width].key_words && log_row(groups, cells, &rows[at * width], hashes[at], known) < 0) {
                return NULL;
            }
        }
    }
    Py_RETURN_NONE;
}

/* ---- Python objects ---- */

static PyObject *
new_int(Wide number)
{
    if (fits_int64(number)) {
        return PyLong_FromLongLong((int64_t)number.low);
    }
    Wide size = wide_magnitude(number);
    char digits[40];
    snprintf(digits, sizeof digits, "%s%llx%016llx", is_negative_wide(number) ? "-" : "", (unsigned long long)size.high,
             (unsigned long long)size.low);
    return PyLong_FromString(digits, NULL, 16);
}

static PyObject *
new_coded(const ColumnGroups *groups, int kind, int64_t code)
{
    return PyObject_CallFunction(groups->decode, "iL", kind, (long long)code);
}

/* Create the Python object for a non-string cell. */
static PyObject *
new_scalar(const ColumnGroups *groups, int kind, uint64_t bits)
{
    switch (kind) {
    case CELL_INT:
        return PyLong_FromLongLong((int64_t)bits);
    case CELL_FLOAT:
        return PyFloat_FromDouble(float_of(bits));
    case CELL_NULL:
        Py_RETURN_NONE;
    case CELL_BOOL:
        return PyBool_FromLong((long)bits);
    default:
        return new_coded(groups, kind, (int64_t)bits);
    }
}

static PyObject *
new_encoded(const ColumnGroups *groups, const uint64_t *words)
{
    int kind = (int)(*words & 0xff);
    return kind == CELL_TEXT ? PyUnicode_DecodeUTF8((const char *)(words + 1), (Py_ssize_t)(*words >> 8), NULL)
                             : new_scalar(groups, kind, words[1]);
}

static PyObject *
new_key(const ColumnGroups *groups, size_t number)
{
    const uint64_t *words = numbered_words(&groups->keys, number);
    if (groups->tuple_length == 0) {
        return new_encoded(groups, words);
    }
    PyObject *key = PyTuple_New(groups->tuple_length);
    for (int at = 0; key != NULL && at < groups->tuple_length; at++) {
        PyObject *cell = new_encoded(groups, words);
        words += encoded_words(*words);
        PyTuple_SET_ITEM(key, at, cell);
        if (cell == NULL) {
            Py_CLEAR(key);
        }
    }
    return key;
}

static PyObject *
new_value(ColumnGroups *groups, Value value)
{
    if (value.kind != CELL_TEXT) {
        return new_scalar(groups, value.kind, value.bits);
    }
    if (groups->strings == NULL) {
        if ((groups->strings = PyMem_RawCalloc(groups->texts.count, sizeof(PyObject *))) == NULL) {
            return PyErr_NoMemory();
        }
        groups->string_count = groups->texts.count;
    }
    PyObject **string = &groups->strings[value.bits];
    if (*string == NULL) {
        *string = new_encoded(groups, numbered_words(&groups->texts, value.bits));
    }
    return Py_XNewRef(*string);
}

/* Store an item in a new list, stealing its reference, and return the list. If the item is NULL, release the list
 * and return NULL. */
static inline PyObject *
with_item(PyObject *list, size_t at, PyObject *item)
{
    PyList_SET_ITEM(list, (Py_ssize_t)at, item);
    if (item == NULL) {
        Py_CLEAR(list);
    }
    return list;
}

static PyObject *
new_values(ColumnGroups *groups, const Value *values, size_t count)
{
    PyObject *list = PyList_New((Py_ssize_t)count);
    for (size_t at = 0; list != NULL && at < count; at++) {
        list = with_item(list, at, new_value(groups, values[at]));
    }
    return list;
}

/* ---- Aggregations over the values of one key ---- */

static PyObject *
all_of(const Group *group)
{
    return new_values(group->groups, group->values, group->count);
}

static PyObject *
count_of(const Group *group)
{
    return PyLong_FromSize_t(group->count);
}

static PyObject *
end_of(const Group *group)
{
    return new_value(group->groups, group->values[group->from_end ? group->count - 1 : 0]);
}

/* Return the biased exponent of a double. The double's value is significand * 2 ** (exponent - 1075). */
static inline int
exponent_of(uint64_t bits)
{
    return Py_MAX(1, (int)(bits >> 52 & 0x7ff));
}

/* Sum the group's floats exactly, as integer multiples of their smallest unit in the last place. Write partial sums
 * that add up to the total, and return their count. Return 0 if the magnitudes differ too much, or a value is too
 * large or not finite. */
static int
add_floats(const Group *group, double partials[PARTIALS_MAX])
{
    const Value *end = group->values + group->count;
    int lowest = EXPONENT_MAX, highest = 1;
    for (const Value *value = group->values; value < end; value++) {
        if (value->kind == CELL_FLOAT && value->bits << 1) {
            lowest = Py_MIN(lowest, exponent_of(value->bits));
            highest = Py_MAX(highest, exponent_of(value->bits));
        }
    }
    if (highest > EXPONENT_MAX || highest - lowest > SPREAD_MAX) {
        return 0;
    }
    Wide units = {0};
    for (const Value *value = group->values; value < end; value++) {
        if (value->kind == CELL_FLOAT && value->bits << 1) {
            uint64_t is_normal = (value->bits >> 52 & 0x7ff) != 0;
            int64_t significand = (int64_t)((value->bits & (EXACT_INT_MAX / 2 - 1)) | is_normal << 52);
            int shift = exponent_of(value->bits) - lowest;
            units = wide_sum(units, wide_of_int(value->bits >> 63 ? -significand : significand, shift));
        }
    }
    int count = 0;
    do {
        int is_negative = is_negative_wide(units);
        double size = float_of_wide(wide_magnitude(units));
        partials[count++] = ldexp(is_negative ? -size : size, lowest - 1075);
        units = wide_sum(units, is_negative ? wide_of_float(size) : wide_negated(wide_of_float(size)));
    } while (units.low || units.high);
    return count;
}

static PyObject *
new_floats(const double *floats, int count)
{
    PyObject *list = PyList_New(count);
    for (int at = 0; list != NULL && at < count; at++) {
        list = with_item(list, (size_t)at, PyFloat_FromDouble(floats[at]));
    }
    PyObject *tuple = list == NULL ? NULL : PyList_AsTuple(list);
    Py_XDECREF(list);
    return tuple;
}

/* Sum a group of Decimals, and return the total with the fields of a DecimalRun (reducers/decimal_runs.py). If they
 * differ in their number of decimal places, return all values instead. */
static PyObject *
decimal_total_of(const Group *group)
{
    int kind = group->values->kind;
    Wide total = {0}, magnitude = {0};
    for (const Value *value = group->values; value < group->values + group->count; value++) {
        if (value->kind != kind) {
            return all_of(group);
        }
        total = wide_sum(total, wide_of_int((int64_t)value->bits, 0));
        magnitude = wide_sum(magnitude, (Wide){.low = value->bits >> 63 ? 0 - value->bits : value->bits});
    }
    Py_ssize_t count = (Py_ssize_t)group->count;
    PyObject *units = PyBytes_FromStringAndSize(NULL, count * (Py_ssize_t)sizeof(uint64_t));
    for (size_t at = 0; units != NULL && at < group->count; at++) {
        uint64_t bits = group->values[at].bits;
        memcpy(PyBytes_AS_STRING(units) + at * sizeof bits, &bits, sizeof bits);
    }
    PyObject *sum = units == NULL ? NULL : new_int(total), *bound = sum == NULL ? NULL : new_int(magnitude);
    PyObject *result =
        bound == NULL ? NULL : Py_BuildValue("niO((iOOO))", count, 0, Py_None, kind - CELL_DECIMAL, sum, bound, units);
    Py_XDECREF(units);
    Py_XDECREF(sum);
    Py_XDECREF(bound);
    return result;
}

static PyObject *
total_of(const Group *group)
{
    if (group->values->kind >= CELL_DECIMAL) {
        return decimal_total_of(group);
    }
    double partials[PARTIALS_MAX];
    int floats = 0;
    Wide ints = {0};
    for (const Value *value = group->values; value < group->values + group->count; value++) {
        if (value->kind == CELL_INT) {
            ints = wide_sum(ints, wide_of_int((int64_t)value->bits, 0));
        }
        else if (value->kind == CELL_FLOAT) {
            floats = 1;
        }
        else {
            return all_of(group);
        }
    }
    if (!floats) {
        return new_int(ints);
    }
    if ((floats = add_floats(group, partials)) == 0) {
        return all_of(group);
    }
    PyObject *sum = new_int(ints), *rest = sum == NULL ? NULL : new_floats(partials, floats);
    PyObject *total = rest == NULL ? NULL : Py_BuildValue("nOO()", (Py_ssize_t)group->count, sum, rest);
    Py_XDECREF(sum);
    Py_XDECREF(rest);
    return total;
}

static inline int
is_exact_float(Value value)
{
    int64_t number = (int64_t)value.bits;
    return value.kind == CELL_FLOAT ? !isnan(float_of(value.bits))
                                    : value.kind == CELL_INT && -EXACT_INT_MAX <= number && number <= EXACT_INT_MAX;
}

/* Return whether is_less() can compare any two of the group's values. */
static int
are_ordered(const Group *group)
{
    int kind = group->values->kind, have_same_kind = kind != CELL_NULL && kind != CELL_FLOAT, are_floats = 1;
    for (size_t at = 0; at < group->count; at++) {
        have_same_kind &= group->values[at].kind == kind;
        are_floats &= is_exact_float(group->values[at]);
    }
    return have_same_kind || are_floats;
}

static inline double
as_float(Value value)
{
    return value.kind == CELL_FLOAT ? float_of(value.bits) : (double)(int64_t)value.bits;
}

static inline int
is_less(const ColumnGroups *groups, Value one, Value other)
{
    if (one.kind == CELL_FLOAT || other.kind == CELL_FLOAT) {
        return as_float(one) < as_float(other);
    }
    if (one.kind != CELL_TEXT) {
        return (int64_t)one.bits < (int64_t)other.bits;
    }
    /* UTF-8 byte order matches code point order. */
    const uint64_t *left = numbered_words(&groups->texts, one.bits);
    const uint64_t *right = numbered_words(&groups->texts, other.bits);
    int order = memcmp(left + 1, right + 1, Py_MIN(*left, *right) >> 8);
    return order ? order < 0 : *left < *right;
}

static inline int
is_better(const Group *group, Value one, Value other)
{
    return group->from_end ? is_less(group->groups, other, one) : is_less(group->groups, one, other);
}

static PyObject *
best_of(const Group *group)
{
    if (group->count_max < 1 || group->count_max > BEST_MAX || !are_ordered(group)) {
        return all_of(group);
    }
    Value best[BEST_MAX + 1];
    size_t count = 0;
    for (const Value *value = group->values; value < group->values + group->count; value++) {
        size_t at = count;
        for (; at && is_better(group, *value, best[at - 1]); at--) {
            best[at] = best[at - 1];
        }
        best[at] = *value;
        count += count < (size_t)group->count_max;
    }
    return new_values(group->groups, best, count);
}

static PyObject *
distinct_of(const Group *group)
{
    size_t slot_count = 4, count = 0;
    while (slot_count < 2 * group->count) {
        slot_count *= 2;
    }
    uint32_t *slots = PyMem_RawCalloc(slot_count, sizeof(uint32_t)); /* 1 + the index in ``found``, or 0 if empty */
    Value *found = PyMem_RawMalloc(group->count * sizeof(Value));
    for (size_t index = 0; slots != NULL && found != NULL && index < group->count; index++) {
        Value value = group->values[index];
        size_t at = hash_words(group->groups->seeds, (uint64_t[]){value.kind, value.bits}, 2) & (slot_count - 1);
        while (slots[at] && (found[slots[at] - 1].bits != value.bits || found[slots[at] - 1].kind != value.kind)) {
            at = (at + 1) & (slot_count - 1);
        }
        if (!slots[at]) {
            found[count++] = value;
            slots[at] = (uint32_t)count;
        }
    }
    PyObject *list = slots == NULL || found == NULL ? PyErr_NoMemory() : new_values(group->groups, found, count);
    PyMem_RawFree(slots);
    PyMem_RawFree(found);
    return list;
}

/* ---- Methods ---- */

/* Order the chosen values by key with a counting sort. Return -1 with an exception set on failure. */
static int
sort_log(ColumnGroups *groups)
{
    uint32_t *ends = groups->ends = PyMem_RawCalloc(groups->keys.count + 1, sizeof(uint32_t));
    groups->sorted = PyMem_RawMalloc((groups->rows + 1) * sizeof(Value));
    if (ends == NULL || groups->sorted == NULL) {
        forget_results(groups);
        PyErr_NoMemory();
        return -1;
    }
    for (size_t row = 0; row < groups->rows; row++) {
        Value value = chosen_value(groups, row);
        ends[value.key + 1] += value.kind != CELL_NULL || !groups->skips_nulls;
    }
    for (size_t key = 1; key < groups->keys.count; key++) {
        ends[key] += ends[key - 1];
    }
    for (size_t row = 0; row < groups->rows; row++) {
        Value value = chosen_value(groups, row);
        if (value.kind != CELL_NULL || !groups->skips_nulls) {
            groups->sorted[ends[value.key]++] = value;
        }
    }
    return 0;
}

static PyObject *
for_each_key(Group group, PyObject *(*make)(const Group *))
{
    ColumnGroups *groups = group.groups;
    if (!is_idle(groups) || (groups->sorted == NULL && sort_log(groups) < 0)) {
        return NULL;
    }
    groups->is_busy = 1;
    PyObject *list = PyList_New((Py_ssize_t)groups->keys.count);
    for (size_t key = 0, start = 0; list != NULL && key < groups->keys.count; start = groups->ends[key++]) {
        group.values = groups->sorted + start;
        group.count = groups->ends[key] - start;
        list = with_item(list, key, group.count || make == count_of ? make(&group) : PyList_New(0));
    }
    groups->is_busy = 0;
    return list;
}

#define FOR_EACH_KEY(name, make)                                                    \
    static PyObject *groups_##name(ColumnGroups *groups, PyObject *Py_UNUSED(none)) \
    {                                                                               \
        return for_each_key((Group){.groups = groups}, make);                       \
    }

FOR_EACH_KEY(counts, count_of)
FOR_EACH_KEY(totals, total_of)
FOR_EACH_KEY(distinct, distinct_of)
FOR_EACH_KEY(values, all_of)

static PyObject *
groups_best(ColumnGroups *groups, PyObject *args)
{
    Group group = {.groups = groups};
    return PyArg_ParseTuple(args, "np", &group.count_max, &group.from_end) ? for_each_key(group, best_of) : NULL;
}

static PyObject *
groups_ends(ColumnGroups *groups, PyObject *args)
{
    Group group = {.groups = groups};
    return PyArg_ParseTuple(args, "p", &group.from_end) ? for_each_key(group, end_of) : NULL;
}

static PyObject *
groups_keys(ColumnGroups *groups, PyObject *Py_UNUSED(none))
{
    if (!is_idle(groups)) {
        return NULL;
    }
    groups->is_busy = 1;
    PyObject *list = PyList_New((Py_ssize_t)groups->keys.count);
    for (size_t key = 0; list != NULL && key < groups->keys.count; key++) {
        list = with_item(list, key, new_key(groups, key));
    }
    groups->is_busy = 0;
    return list;
}

static PyObject *
groups_rows(ColumnGroups *groups, PyObject *args)
{
    PyObject *keys;
    Py_ssize_t start, count_max;
    if (!PyArg_ParseTuple(args, "O!nn", &PyList_Type, &keys, &start, &count_max) || !is_idle(groups)) {
        return NULL;
    }
    if (start < 0 || count_max < 0 || (size_t)start > groups->rows) {
        PyErr_SetString(PyExc_ValueError, "there are no such rows");
        return NULL;
    }
    size_t count = Py_MIN((size_t)count_max, groups->rows - (size_t)start);
    groups->is_busy = 1;
    PyObject *own_keys = PyList_New((Py_ssize_t)count);
    for (size_t at = 0; own_keys != NULL && at < count; at++) {
        own_keys = with_item(own_keys, at, Py_XNewRef(PyList_GetItem(keys, chosen_value(groups, start + at).key)));
    }
    PyObject *values = own_keys == NULL ? NULL : PyList_New((Py_ssize_t)count);
    for (size_t at = 0; values != NULL && at < count; at++) {
        values = with_item(values, at, new_value(groups, chosen_value(groups, start + at)));
    }
    groups->is_busy = 0;
    PyObject *result = values == NULL ? NULL : PyTuple_Pack(2, own_keys, values);
    Py_XDECREF(own_keys);
    Py_XDECREF(values);
    return result;
}

static PyObject *
groups_choose(ColumnGroups *groups, PyObject *args)
{
    int chosen, skips_nulls;
    if (!PyArg_ParseTuple(args, "ip", &chosen, &skips_nulls) || !is_idle(groups)) {
        return NULL;
    }
    if (chosen < 0 || chosen >= groups->width) {
        PyErr_SetString(PyExc_ValueError, "the rows have no such value");
        return NULL;
    }
    if (chosen != groups->chosen || (groups->has_nulls && skips_nulls != groups->skips_nulls)) {
        forget_order(groups);
    }
    groups->chosen = chosen;
    groups->skips_nulls = skips_nulls;
    Py_RETURN_NONE;
}

static PyObject *
groups_held_bytes(ColumnGroups *groups, PyObject *Py_UNUSED(none))
{
    size_t log_bytes = ((size_t)groups->width + 1) * groups->rows * sizeof(Value); /* the + 1 covers the sorted copy */
    return PyLong_FromSize_t(log_bytes + numbering_bytes(&groups->keys) + numbering_bytes(&groups->texts));
}

static void
clear_groups(ColumnGroups *groups)
{
    forget_results(groups);
    clear_numbering(&groups->keys);
    clear_numbering(&groups->texts);
    groups->rows = 0;
    groups->has_nulls = 0;
}

static PyObject *
groups_clear(ColumnGroups *groups, PyObject *Py_UNUSED(none))
{
    if (!is_idle(groups)) {
        return NULL;
    }
    clear_groups(groups);
    Py_RETURN_NONE;
}

static Py_ssize_t
groups_length(ColumnGroups *groups)
{
    return (Py_ssize_t)groups->rows;
}

static PyObject *
groups_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(keywords))
{
    const char *seeds;
    Py_ssize_t seed_bytes;
    int tuple_length, counts, width = 1;
    PyObject *decode;
    if (!PyArg_ParseTuple(args, "y#ipO|i", &seeds, &seed_bytes, &tuple_length, &counts, &decode, &width)) {
        return NULL;
    }
    if (seed_bytes != 2 * sizeof(uint64_t) || tuple_length < 0 || width < 1) {
        PyErr_SetString(PyExc_ValueError,
                        "the seeds have 16 bytes, keys have no negative length, and rows have a value");
        return NULL;
    }
    ColumnGroups *groups = (ColumnGroups *)type->tp_alloc(type, 0);
    if (groups != NULL) {
        memcpy(groups->seeds, seeds, sizeof groups->seeds);
        groups->tuple_length = tuple_length;
        groups->counts = counts;
        groups->width = width;
        groups->decode = Py_NewRef(decode);
    }
    return (PyObject *)groups;
}

static void
groups_dealloc(ColumnGroups *groups)
{
    PyTypeObject *type = Py_TYPE(groups);
    clear_groups(groups);
    PyMem_RawFree(groups->log);
    Py_XDECREF(groups->decode);
    type->tp_free(groups);
    Py_DECREF(type);
}

#define METHOD(name, flags) {#name, (PyCFunction)groups_##name, flags, NULL}

static PyMethodDef methods[] = {
    METHOD(add, METH_VARARGS),   METHOD(best, METH_VARARGS),    METHOD(clear, METH_NOARGS),
    METHOD(counts, METH_NOARGS), METHOD(distinct, METH_NOARGS), METHOD(ends, METH_VARARGS),
    METHOD(keys, METH_NOARGS),   METHOD(rows, METH_VARARGS),    METHOD(held_bytes, METH_NOARGS),
    METHOD(totals, METH_NOARGS), METHOD(values, METH_NOARGS),   METHOD(choose, METH_VARARGS),
    {NULL, NULL, 0, NULL},
};

static PyType_Slot slots[] = {
    {Py_tp_new, groups_new},
    {Py_tp_dealloc, groups_dealloc},
    {Py_tp_methods, methods},
    {Py_sq_length, groups_length},
    {0, NULL},
};

static PyType_Spec spec = {
    .name = "map_reduce._kernel.ColumnGroups",
    .basicsize = sizeof(ColumnGroups),
    .flags = Py_TPFLAGS_DEFAULT,
    .slots = slots,
};

int
add_column_groups_type(PyObject *module)
{
    return add_type(module, &spec);
}
