/* See table_type.h. */

#include "table_type.h"
#include "keys.h"
#include "lines.h"

/* Stage a key that is an exact str, and return whether it was staged. */
static int
stage_str(Table *table, PyObject *key, int64_t value)
{
#if PY_VERSION_HEX < 0x030C0000
    if (PyUnicode_READY(key) < 0) {
        PyErr_Clear(); /* out of memory; the Python fallback will hit the same error */
        return 0;
    }
#endif
    if ((size_t)PyUnicode_GET_LENGTH(key) > KEY_BYTES_MAX / 4) {
        return 0;
    }
    stage_text(table, key, value);
    return 1;
}

/* Stage a non-string key as a pickle item, and return whether it was staged. */
static int
stage_as_item(Table *table, PyObject *key, int64_t value)
{
    OutBuffer *item = &table->items[table->staged];
    int written = item->bytes == NULL ? init_out_buffer(item) : 1;
    if (written > 0) {
        item->to = PyBytes_AS_STRING(item->bytes);
        written = write_key(item, key, &table->number_types);
    }
    if (written < 0) {
        PyErr_Clear(); /* out of memory; the Python fallback will hit the same error */
    }
    if (written <= 0 || written_bytes(item) > KEY_BYTES_MAX) {
        return 0;
    }
    stage(table, PyBytes_AS_STRING(item->bytes), written_bytes(item), (const char *)item->bytes, ITEM_WIDTH, value);
    return 1;
}

/* The most recently converted int, cached because the next value is usually the same object. The reference is
 * borrowed, so the object must stay alive while it is cached. */
typedef struct {
    PyObject *object;
    int64_t value;
} LastValue;

static int
stage_pair(Table *table, PyObject *pair, LastValue *seen)
{
    if (!PyTuple_CheckExact(pair) || PyTuple_GET_SIZE(pair) != 2) {
        return 0;
    }
    PyObject *value = PyTuple_GET_ITEM(pair, 1);
    if (value != seen->object && !table->counts) {
        int overflow;
        if (!PyLong_CheckExact(value)) {
            return 0;
        }
        seen->value = PyLong_AsLongLongAndOverflow(value, &overflow);
        seen->object = overflow ? NULL : value;
        if (overflow) {
            return 0;
        }
    }
    PyObject *key = PyTuple_GET_ITEM(pair, 0);
    int64_t number = table->counts ? 1 : seen->value;
    return PyUnicode_CheckExact(key) ? stage_str(table, key, number) : stage_as_item(table, key, number);
}

static int
grow_log(Table *table, Log *log)
{
    size_t capacity = log->capacity ? 2 * log->capacity : 1 << 10;
    PyObject **values = PyMem_RawRealloc(log->values, capacity * sizeof *values);
    if (values == NULL) {
        return -1;
    }
    log->values = values;
    uint32_t *numbers = PyMem_RawRealloc(log->numbers, capacity * sizeof *numbers);
    if (numbers == NULL) {
        return -1;
    }
    log->numbers = numbers;
    track_bytes(&table->held_bytes,
                table->held_bytes + (capacity - log->capacity) * (sizeof *values + sizeof *numbers));
    log->capacity = capacity;
    return 0;
}

/* Call add_staged() for these pairs. If ``logs`` is set, also append their values to the log. */
static inline int
add_and_log(Table *table, PyObject *const *pairs, int logs)
{
    Log *log = &table->log;
    if (logs && log->capacity - log->count < GROUP && grow_log(table, log) < 0) {
        table->staged = 0;
        return -1;
    }
    int added = add_staged(table);
    for (int at = 0; logs && at < added; at++) {
        log->numbers[log->count] = table->group[at].number;
        log->values[log->count++] = Py_NewRef(PyTuple_GET_ITEM(pairs[at], 1));
    }
    return added;
}

static inline PyObject *
add_list(Table *table, PyObject *pairs, int logs)
{
    if (!PyList_CheckExact(pairs)) {
        return PyLong_FromLong(0);
    }
    Py_ssize_t done = 0;
    while (done < PyList_GET_SIZE(pairs)) {
        LastValue seen = {NULL, 0};
        Py_ssize_t remaining = PyList_GET_SIZE(pairs) - done;
        int staged = 0, count = remaining < GROUP ? (int)remaining : GROUP;
        while (staged < count && stage_pair(table, PyList_GET_ITEM(pairs, done + staged), &seen)) {
            staged++;
        }
        int added = add_and_log(table, ((PyListObject *)pairs)->ob_item + done, logs);
        if (added < 0) {
            return PyErr_NoMemory();
        }
        done += added;
        if (added < count) {
            return PyLong_FromSsize_t(done);
        }
        if (yield_periodically(done) < 0) {
            return NULL;
        }
    }
    Py_RETURN_NONE;
}

static inline PyObject *
add_iterator(Table *table, PyObject *pairs, int logs)
{
    if (!PyIter_Check(pairs)) {
        PyErr_SetString(PyExc_TypeError, "pairs must be an iterator");
        return NULL;
    }
    PyObject *pending[GROUP];
    Py_ssize_t done = 0;
    for (;;) {
        LastValue seen = {NULL, 0};
        int staged = 0, taken = 0;
        while (staged == taken && taken < GROUP && (pending[taken] = PyIter_Next(pairs)) != NULL) {
            staged += stage_pair(table, pending[taken++], &seen);
        }
        int failed = PyErr_Occurred() != NULL;
        int added = add_and_log(table, pending, logs);
        if (added < 0) {
            PyErr_NoMemory();
            failed = 1;
        }
        PyObject *left = failed || added == taken ? NULL : PyTuple_New(taken - added);
        for (int at = 0; at < taken; at++) {
            if (left != NULL && at >= added) {
                PyTuple_SET_ITEM(left, at - added, pending[at]);
            }
            else {
                Py_DECREF(pending[at]);
            }
        }
        if (failed || added < taken) {
            return left;
        }
        done += added;
        if (taken < GROUP) {
            return PyLong_FromSsize_t(done);
        }
        if (yield_periodically(done) < 0) {
            return NULL;
        }
    }
}

static PyObject *
table_add(Table *table, PyObject *pairs)
{
    return add_list(table, pairs, 0);
}

static PyObject *
table_add_from(Table *table, PyObject *pairs)
{
    return add_iterator(table, pairs, 0);
}

static PyObject *
table_group(Table *table, PyObject *pairs)
{
    return table->counts ? add_list(table, pairs, 1) : PyLong_FromLong(0);
}

static PyObject *
table_group_from(Table *table, PyObject *pairs)
{
    return table->counts ? add_iterator(table, pairs, 1) : PyTuple_New(0);
}

static PyObject *
table_deal(Table *table, PyObject *args)
{
    Py_ssize_t partitions, prime;
    if (!PyArg_ParseTuple(args, "nn", &partitions, &prime)) {
        return NULL;
    }
    if (partitions < 1 || partitions > UINT32_MAX || prime < 1) {
        PyErr_SetString(PyExc_ValueError, "partitions and prime must be at least 1");
        return NULL;
    }
    forget_order(table);
    size_t *ends = PyMem_RawCalloc((size_t)partitions + 1, sizeof(size_t));
    uint32_t *key_partitions = PyMem_RawMalloc((table->used + 1) * sizeof(uint32_t));
    Slot **by_number = PyMem_RawMalloc((table->used + 1) * sizeof(Slot *));
    Slot **order = PyMem_RawMalloc((table->used + 1) * sizeof(Slot *));
    PyObject *counts = PyList_New(partitions);
    if (ends == NULL || key_partitions == NULL || by_number == NULL || order == NULL || counts == NULL) {
        PyErr_NoMemory();
        Py_CLEAR(counts);
        PyMem_RawFree(order);
    }
    else {
        for (size_t at = 0; at <= table->mask; at++) {
            Slot *slot = &table->slots[at], *later = &table->slots[(at + 2 * PREFETCH_DISTANCE) & table->mask];
            if (later->kind && bytes_of(later->kind) > 16) {
                PREFETCH((const void *)(uintptr_t)later->b);
            }
            if (slot->kind) {
                uint64_t hash = partitions == 1 ? 0 : slot_partition_hash(slot, (uint64_t)prime);
                if (hash == UINT64_MAX) {
                    Py_CLEAR(counts);
                    break;
                }
                uint64_t partition = hash % (uint64_t)partitions;
                by_number[slot->number] = slot;
                key_partitions[slot->number] = (uint32_t)partition;
                ends[partition + 1]++;
            }
        }
        for (Py_ssize_t at = 0; counts != NULL && at < partitions; at++) {
            PyObject *count = PyLong_FromSize_t(ends[at + 1]);
            if (count == NULL) {
                Py_CLEAR(counts);
                break;
            }
            PyList_SET_ITEM(counts, at, count);
            ends[at + 1] += ends[at];
        }
        for (size_t number = 0; counts != NULL && number < table->used; number++) {
            order[ends[key_partitions[number]]++] = by_number[number];
        }
        table->order = order;
    }
    PyMem_RawFree(ends);
    PyMem_RawFree(key_partitions);
    PyMem_RawFree(by_number);
    if (counts == NULL) {
        forget_order(table);
    }
    return counts;
}

static PyObject *
table_pickled(Table *table, PyObject *args)
{
    Py_ssize_t first, count_max, bytes_max;
    int counts;
    if (!PyArg_ParseTuple(args, "nnnp", &first, &count_max, &bytes_max, &counts)) {
        return NULL;
    }
    if (table->order == NULL || first < 0 || count_max < 0 || (size_t)first > table->used ||
        (size_t)count_max > table->used - (size_t)first) {
        PyErr_SetString(PyExc_ValueError, "deal() was not called, or there are not so many keys");
        return NULL;
    }
    Slot **slots = table->order + first;
    Py_ssize_t count = 0, bytes = 0;
    while (count < count_max && (count == 0 || bytes < bytes_max)) {
        if (count + PREFETCH_DISTANCE < count_max) {
            PREFETCH(slots[count + PREFETCH_DISTANCE]);
        }
        bytes += (Py_ssize_t)bytes_of(slots[count++]->kind) + 4;
    }
    PyObject *data = pickle_of(slots, count, counts);
    return data == NULL ? NULL : Py_BuildValue("Nn", data, count);
}

static PyObject *
table_listed(Table *table, PyObject *Py_UNUSED(none))
{
    Log *log = &table->log;
    if (table->order == NULL) {
        PyErr_SetString(PyExc_ValueError, "deal() must be called first");
        return NULL;
    }
    /* For each key id, this array first counts the values, and then holds their offset in the output. */
    size_t *offsets = PyMem_RawCalloc(table->used + 1, sizeof(size_t));
    PyObject *keys = PyList_New((Py_ssize_t)table->used), *counts = PyList_New((Py_ssize_t)table->used);
    PyObject *values = PyList_New((Py_ssize_t)log->count), *all = NULL;
    size_t offset = 0, at = 0;
    int failed = offsets == NULL || keys == NULL || counts == NULL || values == NULL;
    for (; !failed && at < log->count; at++) {
        offsets[log->numbers[at]]++;
    }
    for (at = 0; !failed && at < table->used; at++) {
        if (at + PREFETCH_DISTANCE < table->used) {
            PREFETCH(table->order[at + PREFETCH_DISTANCE]);
        }
        const Slot *slot = table->order[at];
        size_t value_count = offsets[slot->number];
        PyObject *key = key_of(slot), *count = PyLong_FromSize_t(value_count);
        offsets[slot->number] = offset;
        offset += value_count;
        failed = key == NULL || count == NULL;
        PyList_SET_ITEM(keys, (Py_ssize_t)at, key);
        PyList_SET_ITEM(counts, (Py_ssize_t)at, count);
    }
    for (at = 0; !failed && at < log->count; at++) {
        PyList_SET_ITEM(values, (Py_ssize_t)offsets[log->numbers[at]]++, Py_NewRef(log->values[at]));
    }
    if (!failed) {
        all = PyTuple_Pack(3, keys, counts, values);
    }
    else if (!PyErr_Occurred()) {
        PyErr_NoMemory();
    }
    PyMem_RawFree(offsets);
    Py_XDECREF(keys);
    Py_XDECREF(counts);
    Py_XDECREF(values);
    return all;
}

static PyObject *
table_values(Table *table, PyObject *Py_UNUSED(none))
{
    Log *log = &table->log;
    PyObject *values = PyList_New((Py_ssize_t)log->count);
    size_t *offsets = PyMem_RawCalloc(table->used + 1, sizeof(size_t));
    if (values == NULL || offsets == NULL) {
        Py_XDECREF(values);
        PyMem_RawFree(offsets);
        return PyErr_NoMemory();
    }
    for (size_t at = 0; at < log->count; at++) {
        offsets[log->numbers[at] + 1]++;
    }
    for (size_t number = 0; number < table->used; number++) {
        offsets[number + 1] += offsets[number];
    }
    for (size_t at = 0; at < log->count; at++) {
        size_t offset = offsets[log->numbers[at]]++;
        PyList_SET_ITEM(values, (Py_ssize_t)offset, Py_NewRef(log->values[at]));
    }
    PyMem_RawFree(offsets);
    return values;
}

static PyObject *
table_merge(Table *table, PyObject *arg)
{
    Py_buffer data;
    if (PyObject_GetBuffer(arg, &data, PyBUF_SIMPLE) < 0) {
        return NULL;
    }
    Lists lists;
    const char *end = (const char *)data.buf + data.len;
    Py_ssize_t done = 0;
    int added = 0, count = 0;
    if (!has_lists(data.buf, end, 1, &lists) || lists.end != end) {
        lists.count = -1;
    }
    while (done < lists.count && added == count) {
        /* A non-ASCII key is decoded into a temporary str. It ends the group, and is freed once the group is added. */
        PyObject *decoded = NULL;
        count = 0;
        while (count < GROUP && done + count < lists.count && decoded == NULL) {
            size_t bytes = bytes_of_item(lists.key);
            const char *item = lists.key;
            int64_t value = next_value(&lists);
            int is_text = (unsigned char)*item == SHORT_TEXT || *item == TEXT;
            lists.key += bytes;
            const char *key = is_text ? text_of_item(item, &bytes) : item;
            if (!is_text) {
                if (bytes > KEY_BYTES_MAX || !accept_key(item, &table->number_types)) {
                    count++;
                    break;
                }
                stage(table, item, bytes, data.buf, ITEM_WIDTH, value);
            }
            else if (is_ascii(key, (Py_ssize_t)bytes) && bytes <= KEY_BYTES_MAX) {
                stage(table, key, bytes, data.buf, 1, value);
            }
            else {
                decoded = PyUnicode_DecodeUTF8(key, (Py_ssize_t)bytes, "surrogatepass");
                if (decoded == NULL || !stage_str(table, decoded, value)) {
                    count++;
                    break;
                }
            }
            count++;
        }
        added = add_staged(table);
        Py_XDECREF(decoded);
        if (added < 0 || PyErr_Occurred()) {
            break;
        }
        done += added;
    }
    PyBuffer_Release(&data);
    if (added < 0) {
        return PyErr_NoMemory();
    }
    if (PyErr_Occurred()) {
        return NULL;
    }
    if (done == lists.count) {
        Py_RETURN_NONE;
    }
    return PyLong_FromSsize_t(done);
}

static PyObject *
table_new(PyTypeObject *type, PyObject *args, PyObject *Py_UNUSED(named))
{
    const char *seeds;
    Py_ssize_t length;
    int counts = 0;
    if (!PyArg_ParseTuple(args, "y#|p", &seeds, &length, &counts)) {
        return NULL;
    }
    Table *table = (Table *)type->tp_alloc(type, 0);
    if (table == NULL) {
        return NULL;
    }
    if (length != sizeof table->seeds) {
        PyErr_SetString(PyExc_ValueError, "the seeds must be 16 random bytes");
        Py_CLEAR(table);
    }
    else {
        memcpy(table->seeds, seeds, sizeof table->seeds);
        table->counts = counts;
        if (reset_table(table) < 0) {
            Py_CLEAR(table);
        }
    }
    return (PyObject *)table;
}

static void
table_dealloc(Table *table)
{
    PyTypeObject *type = Py_TYPE(table);
    free_table_contents(table);
    for (int at = 0; at < GROUP; at++) {
        Py_XDECREF(table->items[at].bytes);
    }
    PyMem_RawFree(table->memory);
    track_bytes(&table->held_bytes, 0);
    type->tp_free(table);
    Py_DECREF(type);
}

static PyObject *
table_clear(Table *table, PyObject *Py_UNUSED(none))
{
    if (reset_table(table) < 0) {
        return NULL;
    }
    Py_RETURN_NONE;
}

static Py_ssize_t
table_length(Table *table)
{
    return (Py_ssize_t)table->used;
}

static PyObject *
table_logged(Table *table, PyObject *Py_UNUSED(none))
{
    return PyLong_FromSize_t(table->log.count);
}

static PyObject *
table_has_only_ints(Table *table, PyObject *Py_UNUSED(none))
{
    for (size_t at = 0; at <= table->mask; at++) {
        const Slot *slot = &table->slots[at];
        char buffer[16];
        if (slot->kind && !(is_item(slot->kind) && is_int(characters_of(slot, buffer)))) {
            Py_RETURN_FALSE;
        }
    }
    Py_RETURN_TRUE;
}

static PyObject *
table_held_bytes(PyObject *Py_UNUSED(type), PyObject *Py_UNUSED(none))
{
    return PyLong_FromSize_t(total_tracked_bytes());
}

#define METHOD(name, flags) {#name, (PyCFunction)(void (*)(void))table_##name, flags, NULL}

static PyMethodDef methods[] = {
    METHOD(add, METH_O),
    METHOD(add_from, METH_O),
    METHOD(group, METH_O),
    METHOD(group_from, METH_O),
    METHOD(logged, METH_NOARGS),
    METHOD(has_only_ints, METH_NOARGS),
    METHOD(listed, METH_NOARGS),
    METHOD(values, METH_NOARGS),
    METHOD(merge, METH_O),
    METHOD(deal, METH_VARARGS),
    METHOD(pickled, METH_VARARGS),
    METHOD(clear, METH_NOARGS),
    METHOD(held_bytes, METH_NOARGS | METH_STATIC),
    {NULL, NULL, 0, NULL},
};

static PyType_Slot type_slots[] = {
    {Py_tp_new, table_new},
    {Py_tp_dealloc, table_dealloc},
    {Py_tp_methods, methods},
    {Py_sq_length, table_length},
    {0, NULL},
};

static PyType_Spec spec = {
    .name = "map_reduce._kernel.Table",
    .basicsize = sizeof(Table),
    .flags = Py_TPFLAGS_DEFAULT | Py_TPFLAGS_IMMUTABLETYPE,
    .slots = type_slots,
};

/* Check that the table assigns the same partitions as Python's hash(). Other builds of Python can hash differently. */
static int
hashes_as_python_does(void)
{
    static const char *const probes[] = {"", "a", "seventh", "a key of more than sixteen bytes"};
    for (size_t at = 0; at < sizeof probes / sizeof *probes; at++) {
        size_t bytes = strlen(probes[at]);
        Slot slot = {0, (uint64_t)(uintptr_t)probes[at], 0, kind_of(bytes, 1), 0};
        if (bytes <= 16) {
            load_short_key(probes[at], bytes, probes[at], &slot.a, &slot.b);
        }
        PyObject *key = Py_BuildValue("(s)", probes[at]);
        Py_hash_t hash = key == NULL ? -1 : PyObject_Hash(key);
        Py_XDECREF(key);
        if (hash == -1) {
            return -1;
        }
        Py_hash_t rest = hash % INT32_MAX;
        if (slot_partition_hash(&slot, INT32_MAX) != (uint64_t)(rest < 0 ? rest + INT32_MAX : rest)) {
            return 0;
        }
    }
    return 1;
}

int
add_table_type(PyObject *module)
{
    int same = hashes_as_python_does();
    if (same <= 0) {
        if (same == 0) {
            PyErr_SetString(PyExc_ImportError, "this Python hashes text in another way");
        }
        return -1;
    }
    return add_type(module, &spec);
}
