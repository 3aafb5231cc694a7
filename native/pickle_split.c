/* See pickle_split.h. */

#include "pickle_split.h"
#include "fragments.h"
#include "pickle_scan.h"

/* A range of the scan's memo uses. */
typedef struct {
    const MemoUse *first, *end;
} Uses;

/* Advance to the uses between two offsets. A zero-initialized range is at the start of the pickle. */
static void
seek_uses(const PickleScan *scan, Uses *uses, int32_t start, int32_t end)
{
    const MemoUse *all = scan->uses.elements, *last = all + scan->uses.count, *use = uses->end ? uses->end : all;
    while (use < last && use->offset < start) {
        use++;
    }
    uses->first = use;
    while (use < last && use->offset < end) {
        use++;
    }
    uses->end = use;
}

static inline Definition *
definition_of(const PickleScan *scan, const MemoUse *use)
{
    return (Definition *)scan->definitions.elements + use->definition;
}

/* Drop the spans that cannot become fragments, and mark the definitions that the others import. */
static void
select_spans(PickleScan *scan)
{
    ValueSpan *spans = scan->spans.elements;
    Uses uses = {0};
    int32_t kept = 0;
    for (int32_t at = 0; at < scan->spans.count; at++) {
        seek_uses(scan, &uses, spans[at].start, spans[at].end);
        int locals = 0, is_shared = 0;
        for (const MemoUse *use = uses.first; use < uses.end; use++) {
            Definition *definition = definition_of(scan, use);
            if (!use->is_fetch && definition->last_use > 0) {
                is_shared |= definition->last_use >= spans[at].end;
                definition->slot = locals++;
            }
        }
        if (is_shared || locals > LOCAL_SLOTS) {
            continue;
        }
        for (const MemoUse *use = uses.first; use < uses.end; use++) {
            definition_of(scan, use)->is_imported = definition_of(scan, use)->offset < spans[at].start;
        }
        spans[kept++] = spans[at];
    }
    scan->spans.count = kept;
}

/* Copy code with new memo indices, and reserve a few more bytes. Return -1 with an exception set on failure.
 *
 * The skeleton uses the numbers of the definitions as indices. A fragment uses their slots. */
static int
copy_code(OutBuffer *out, const PickleScan *scan, Uses *uses, int32_t start, int32_t end, int is_fragment)
{
    seek_uses(scan, uses, start, end);
    if (ensure_capacity(out, (size_t)(end - start) + 4 * (size_t)(uses->end - uses->first) + 4) < 0) {
        return -1;
    }
    const char *code = PyBytes_AS_STRING(scan->code.bytes);
    char *to = out->to;
    for (const MemoUse *use = uses->first; use < uses->end; use++) {
        const Definition *definition = definition_of(scan, use);
        memcpy(to, code + start, (size_t)(use->offset - start));
        to += use->offset - start;
        start = use->offset + use->bytes;
        if (is_fragment && definition->is_imported) {
            *to++ = (char)NEXT_BUFFER;
        }
        else if (definition->last_use > 0) {
            to = put_memo_opcode(to, use->is_fetch, is_fragment ? definition->slot : use->definition);
        }
    }
    memcpy(to, code + start, (size_t)(end - start));
    out->to = to + (end - start);
    return 1;
}

/* Write a tuple of the imported objects, and set each one's slot to its position. If ``calls`` is not 0, write only the
 * objects that are called in that way, and keep their slots. */
static int
write_imports(OutBuffer *out, const PickleScan *scan, int calls)
{
    Definition *definitions = scan->definitions.elements;
    *out->to++ = MARK;
    for (int32_t at = 0, position = 0; at < scan->definitions.count; at++) {
        if (definitions[at].is_imported && (definitions[at].calls & calls) == calls) {
            if (ensure_capacity(out, 5) < 0) {
                return -1;
            }
            out->to = put_memo_opcode(out->to, 1, at);
            definitions[at].slot = calls ? definitions[at].slot : position++;
        }
    }
    return write_opcode(out, TUPLE) < 0 ? -1 : ensure_capacity(out, 3);
}

/* Return the pickle of (lists, imported objects, (classes, functions)), or NULL with an exception set. */
static PyObject *
pickle_skeleton(const PickleScan *scan)
{
    OutBuffer out;
    if (init_out_buffer(&out) < 0) {
        return NULL;
    }
    out.to += HEAD_BYTES;
    const ValueSpan *spans = scan->spans.elements;
    Uses uses = {0};
    int32_t start = 0;
    /* The buffer frees itself if it fails to grow. */
    for (int32_t at = 0; at < scan->spans.count; at++) {
        if (copy_code(&out, scan, &uses, start, spans[at].start, 0) < 0) {
            return NULL;
        }
        *out.to++ = NONE;
        start = spans[at].end;
    }
    if (copy_code(&out, scan, &uses, start, (int32_t)written_bytes(&scan->code), 0) < 0 ||
        write_imports(&out, scan, 0) < 0 || write_imports(&out, scan, CALLS_NEW) < 0 ||
        write_imports(&out, scan, CALLS_ITSELF) < 0) {
        return NULL;
    }
    *out.to++ = (char)TUPLE2;
    return finish_pickle(out.bytes, out.to, 3);
}

/* Return a fragment's imports. Reuse ``previous`` if it has the same objects, so that a pickle stores them once. */
static PyObject *
list_imports(const PickleScan *scan, Uses uses, PyObject *objects, PyObject *previous)
{
    Py_ssize_t count = 0;
    int is_same = previous != NULL;
    for (const MemoUse *use = uses.first; use < uses.end; use++) {
        if (definition_of(scan, use)->is_imported) {
            PyObject *object = PyTuple_GetItem(objects, definition_of(scan, use)->slot);
            if (object == NULL) {
                return NULL;
            }
            is_same = is_same && count < PyTuple_GET_SIZE(previous) && PyTuple_GET_ITEM(previous, count) == object;
            count++;
        }
    }
    if (is_same && count == PyTuple_GET_SIZE(previous)) {
        return Py_NewRef(previous);
    }
    PyObject *imports = PyTuple_New(count);
    count = 0;
    for (const MemoUse *use = uses.first; imports != NULL && use < uses.end; use++) {
        if (definition_of(scan, use)->is_imported) {
            PyObject *object = PyTuple_GET_ITEM(objects, definition_of(scan, use)->slot);
            PyTuple_SET_ITEM(imports, count++, Py_NewRef(object));
        }
    }
    return imports;
}

/* Replace the skeleton's placeholders with fragments. Return -1 with an exception set on failure. */
static int
insert_fragments(const PickleScan *scan, PyObject *values, PyObject *objects)
{
    const ValueSpan *spans = scan->spans.elements;
    Uses uses = {0};
    PyObject *imports = NULL;
    OutBuffer out;
    int status = init_out_buffer(&out);
    for (int32_t at = 0; status >= 0 && at < scan->spans.count; at++) {
        out.to = PyBytes_AS_STRING(out.bytes);
        if ((status = copy_code(&out, scan, &uses, spans[at].start, spans[at].end, 1)) < 0) {
            break;
        }
        PyObject *code = PyBytes_FromStringAndSize(PyBytes_AS_STRING(out.bytes), (Py_ssize_t)written_bytes(&out));
        PyObject *next_imports = code == NULL ? NULL : list_imports(scan, uses, objects, imports);
        Py_XSETREF(imports, next_imports);
        PyObject *fragment = imports == NULL ? NULL : new_fragment(code, imports);
        Py_XDECREF(code);
        status = fragment == NULL ? -1 : PyList_SetItem(values, spans[at].index, fragment);
    }
    Py_XDECREF(imports);
    Py_XDECREF(out.bytes);
    return status;
}

static PyObject *
load_skeleton(const PickleScan *scan, PyObject *loads)
{
    PyObject *data = pickle_skeleton(scan);
    PyObject *skeleton = data == NULL ? NULL : PyObject_CallOneArg(loads, data);
    Py_XDECREF(data);
    PyObject *lists, *values = NULL, *objects, *called, *result = NULL;
    if (skeleton != NULL && PyArg_ParseTuple(skeleton, "OOO", &lists, &objects, &called) &&
        (values = PySequence_GetItem(lists, -1)) != NULL && insert_fragments(scan, values, objects) >= 0) {
        result = PyTuple_Pack(2, lists, called);
    }
    Py_XDECREF(values);
    Py_XDECREF(skeleton);
    return result;
}

static PyObject *
split_pickle(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 3, 3)) {
        return NULL;
    }
    PickleScan scan = {0};
    int status = scan_pickle(&scan, args[0], args[2] == Py_True);
    if (status > 0) {
        select_spans(&scan);
        /* Splicing costs time for each loaded value, so it pays only if most values are fragments. */
        status = 2 * scan.spans.count >= scan.value_count;
    }
    PyObject *result = status < 0 ? NULL : status == 0 ? Py_NewRef(Py_None) : load_skeleton(&scan, args[1]);
    clear_pickle_scan(&scan);
    return result;
}

static PyMethodDef functions[] = {
    FASTCALL(split_pickle),
    {NULL, NULL, 0, NULL},
};

int
add_split_functions(PyObject *module)
{
    return PyModule_AddFunctions(module, functions);
}
