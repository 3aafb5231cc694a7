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
        int32_t head_end = kept > 0 ? spans[0].start : spans[at].start;
        int locals = 0, is_shared = 0, calls_tail = 0;
        for (const MemoUse *use = uses.first; use < uses.end; use++) {
            Definition *definition = definition_of(scan, use);
            calls_tail |= definition->calls && definition->offset >= head_end;
            if (!use->is_fetch && definition->last_use > 0) {
                is_shared |= definition->last_use >= spans[at].end;
                definition->slot = locals++;
            }
        }
        if (is_shared || calls_tail || locals > LOCAL_SLOTS) {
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

/* The sets of definitions that the head and the tail return. */
typedef enum { USED_BY_TAIL, CLASSES, FUNCTIONS, IMPORTS, IMPORTS_FROM_VALUES } Selection;

static int
is_selected(const PickleScan *scan, const Definition *definition, Selection selection)
{
    int32_t head_end = ((const ValueSpan *)scan->spans.elements)->start;
    switch (selection) {
    case USED_BY_TAIL:
        return definition->offset < head_end && definition->last_use >= head_end;
    case CLASSES:
        return definition->is_imported && definition->calls & CALLS_NEW;
    case FUNCTIONS:
        return definition->is_imported && definition->calls & CALLS_ITSELF;
    case IMPORTS_FROM_VALUES:
        return definition->is_imported && definition->offset > scan->values_start;
    default:
        return definition->is_imported;
    }
}

/* Write opcodes that push the selected objects, and combine everything above the last mark into a tuple. Reserve a few
 * more bytes. For IMPORTS, set each definition's slot to its position in the tuple. */
static int
close_tuple(OutBuffer *out, const PickleScan *scan, Selection selection)
{
    Definition *definitions = scan->definitions.elements;
    for (int32_t at = 0, position = 0; at < scan->definitions.count; at++) {
        if (is_selected(scan, &definitions[at], selection)) {
            if (ensure_capacity(out, 5) < 0) {
                return -1;
            }
            out->to = put_memo_opcode(out->to, 1, at);
            definitions[at].slot = selection == IMPORTS ? position++ : definitions[at].slot;
        }
    }
    return write_opcode(out, TUPLE) < 0 ? -1 : ensure_capacity(out, 3);
}

/* Finish a pickle of three elements: the object on the stack, and tuples of two selections. This consumes the buffer.
 */
static PyObject *
finish_with_selections(OutBuffer *out, const PickleScan *scan, Selection first, Selection second)
{
    int failed = write_opcode(out, MARK) < 0 || close_tuple(out, scan, first) < 0 || write_opcode(out, MARK) < 0 ||
                 close_tuple(out, scan, second) < 0;
    return failed ? NULL : finish_pickle(out->bytes, out->to, 3);
}

/* Return the pickle of (buffers, classes, functions), or NULL with an exception set. The buffers are for loading the
 * tail: first the incomplete lists, and then the objects that the tail refers to.
 *
 * Here and below, the output buffer frees itself if it fails to grow. */
static PyObject *
pickle_head(const PickleScan *scan)
{
    OutBuffer out;
    if (init_out_buffer(&out) < 0) {
        return NULL;
    }
    out.to += HEAD_BYTES;
    Uses uses = {0};
    int32_t head_end = ((const ValueSpan *)scan->spans.elements)->start;
    if (write_opcode(&out, MARK) < 0 || copy_code(&out, scan, &uses, 0, head_end, 0) < 0 ||
        write_opcode(&out, APPENDS) < 0 || close_tuple(&out, scan, USED_BY_TAIL) < 0) {
        return NULL;
    }
    return finish_with_selections(&out, scan, CLASSES, FUNCTIONS);
}

/* Write opcodes that restore the unpickler's stack and memo from the head's buffers. */
static int
resume_after_head(OutBuffer *out, const PickleScan *scan, int list_count)
{
    for (int at = 0; at < list_count; at++) {
        if (write_opcode(out, NEXT_BUFFER) < 0) {
            return -1;
        }
    }
    const Definition *definitions = scan->definitions.elements;
    for (int32_t at = 0; at < scan->definitions.count; at++) {
        if (is_selected(scan, &definitions[at], USED_BY_TAIL)) {
            if (ensure_capacity(out, 7) < 0) {
                return -1;
            }
            *out->to++ = (char)NEXT_BUFFER;
            out->to = put_memo_opcode(out->to, 0, at);
            *out->to++ = POP;
        }
    }
    return write_opcode(out, MARK);
}

/* Return the pickle of (lists, imports, imports from values), or NULL with an exception set. None replaces the values
 * of the first ``span_count`` spans. */
static PyObject *
pickle_tail(const PickleScan *scan, int list_count, int32_t span_count)
{
    OutBuffer out;
    if (init_out_buffer(&out) < 0) {
        return NULL;
    }
    out.to += HEAD_BYTES;
    if (resume_after_head(&out, scan, list_count) < 0) {
        return NULL;
    }
    const ValueSpan *spans = scan->spans.elements;
    Uses uses = {0};
    int32_t start = spans[0].start;
    for (int32_t at = 0; at < span_count; at++) {
        if (copy_code(&out, scan, &uses, start, spans[at].start, 0) < 0) {
            return NULL;
        }
        *out.to++ = NONE;
        start = spans[at].end;
    }
    if (copy_code(&out, scan, &uses, start, (int32_t)written_bytes(&scan->code), 0) < 0) {
        return NULL;
    }
    return finish_with_selections(&out, scan, IMPORTS, IMPORTS_FROM_VALUES);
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

/* Load a pickle with optional buffers, and release it. Return NULL with an exception set if it is NULL or fails. */
static PyObject *
load_and_release(PyObject *loads, PyObject *data, PyObject *buffers)
{
    PyObject *loaded = data == NULL ? NULL : PyObject_CallFunctionObjArgs(loads, data, buffers, NULL);
    Py_XDECREF(data);
    return loaded;
}

/* Return (lists, imports from values), or NULL with an exception set. */
static PyObject *
load_tail(const PickleScan *scan, PyObject *loads, PyObject *buffers, int list_count, int keeps_fragments)
{
    PyObject *data = pickle_tail(scan, list_count, keeps_fragments ? scan->spans.count : 0);
    PyObject *tail = load_and_release(loads, data, buffers);
    PyObject *lists, *values = NULL, *imports, *shared, *result = NULL;
    if (tail != NULL && PyArg_ParseTuple(tail, "OOO", &lists, &imports, &shared) &&
        (values = PySequence_GetItem(lists, -1)) != NULL &&
        (!keeps_fragments || insert_fragments(scan, values, imports) >= 0)) {
        result = PyTuple_Pack(2, lists, shared);
    }
    Py_XDECREF(values);
    Py_XDECREF(tail);
    return result;
}

static PyObject *
load_skeleton(const PickleScan *scan, PyObject *loads, PyObject *accepts, int list_count)
{
    PyObject *head = load_and_release(loads, pickle_head(scan), NULL);
    PyObject *buffers, *classes, *functions, *verdict = NULL, *result = NULL;
    if (head != NULL && PyArg_ParseTuple(head, "OOO", &buffers, &classes, &functions) &&
        (verdict = PyObject_CallFunctionObjArgs(accepts, classes, functions, NULL)) != NULL) {
        result = load_tail(scan, loads, buffers, list_count, verdict == Py_True);
    }
    Py_XDECREF(verdict);
    Py_XDECREF(head);
    return result;
}

static PyObject *
split_pickle(PyObject *Py_UNUSED(module), PyObject *const *args, Py_ssize_t nargs)
{
    if (!has_arguments(nargs, 4, 4)) {
        return NULL;
    }
    PickleScan scan = {0};
    int is_segment = args[3] == Py_True, status = scan_pickle(&scan, args[0], is_segment);
    if (status > 0) {
        select_spans(&scan);
        /* Splicing costs time for each loaded value, so it pays only if most values are fragments. */
        status = 2 * scan.spans.count >= scan.value_count;
    }
    PyObject *result = status == 0 ? Py_NewRef(Py_None) : NULL;
    if (status > 0) {
        result = load_skeleton(&scan, args[1], args[2], 2 + is_segment);
    }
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
