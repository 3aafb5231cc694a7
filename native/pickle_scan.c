/* See pickle_scan.h. */

#include "pickle_scan.h"

/* Stored pickles are usually much smaller. The limit bounds the scanner's memory, and keeps offsets within 32 bits. */
#define SCANNED_BYTES_MAX (16 << 20)

/* Larger values consist mostly of strings or arrays, which are loaded as quickly as they are copied. */
#define SPAN_BYTES_MAX (8 << 10)

enum { UNKNOWN, PUSH, COMBINE, MODIFY, CALL, STORE, FETCH, DISCARD };

/* The flags of a stack entry, which its containers inherit. */
enum { NESTED = 1, COSTLY = 2, MUST_LOAD = 4 };

#define TO_MARK 255

typedef struct {
    uint8_t action;
    uint8_t operands; /* number of stack entries consumed, not counting the target of MODIFY */
    uint8_t flags;
    uint8_t argument_bytes;
    uint8_t is_length; /* whether the argument is the length of the data that follows it */
} Effect;

/* Each load can change a set's order. Task boundaries decide which items skip loads, so skipping the load of a set
 * would make its order vary between runs. */
static const Effect EFFECTS[256] = {
    [MARK] = {PUSH, 0, 0, 0, 0},
    [NONE] = {PUSH, 0, 0, 0, 0},
    [TRUE] = {PUSH, 0, 0, 0, 0},
    [FALSE] = {PUSH, 0, 0, 0, 0},
    [INT1] = {PUSH, 0, 0, 1, 0},
    [INT2] = {PUSH, 0, 0, 2, 0},
    [INT4] = {PUSH, 0, 0, 4, 0},
    [FLOAT] = {PUSH, 0, 0, 8, 0},
    [LONG] = {PUSH, 0, 0, 1, 1},
    [HUGE_LONG] = {PUSH, 0, 0, 4, 1},
    [SHORT_TEXT] = {PUSH, 0, 0, 1, 1},
    [TEXT] = {PUSH, 0, 0, 4, 1},
    [SHORT_BYTES] = {PUSH, 0, 0, 1, 1},
    [BYTES] = {PUSH, 0, 0, 4, 1},
    [BYTEARRAY] = {PUSH, 0, 0, 8, 1},
    [EMPTY_TUPLE] = {PUSH, 0, 0, 0, 0},
    [EMPTY_LIST] = {PUSH, 0, 0, 0, 0},
    [EMPTY_DICT] = {PUSH, 0, COSTLY, 0, 0},
    [EMPTY_SET] = {PUSH, 0, MUST_LOAD, 0, 0},
    [NEXT_BUFFER] = {PUSH, 0, MUST_LOAD, 0, 0},
    [TUPLE1] = {COMBINE, 1, 0, 0, 0},
    [TUPLE2] = {COMBINE, 2, 0, 0, 0},
    [TUPLE3] = {COMBINE, 3, 0, 0, 0},
    [TUPLE] = {COMBINE, TO_MARK, 0, 0, 0},
    [FROZENSET] = {COMBINE, TO_MARK, MUST_LOAD, 0, 0},
    [STACK_GLOBAL] = {COMBINE, 2, MUST_LOAD, 0, 0},
    [APPEND] = {MODIFY, 1, 0, 0, 0},
    [APPENDS] = {MODIFY, TO_MARK, 0, 0, 0},
    [SETITEM] = {MODIFY, 2, 0, 0, 0},
    [SETITEMS] = {MODIFY, TO_MARK, 0, 0, 0},
    [ADDITEMS] = {MODIFY, TO_MARK, MUST_LOAD, 0, 0},
    [BUILD] = {MODIFY, 1, 0, 0, 0},
    [REDUCE] = {CALL, 2, COSTLY, 0, 0},
    [NEWOBJ] = {CALL, 2, COSTLY, 0, 0},
    [MEMOIZE] = {STORE, 0, 0, 0, 0},
    [BINPUT] = {STORE, 0, 0, 1, 0},
    [LONG_BINPUT] = {STORE, 0, 0, 4, 0},
    [BINGET] = {FETCH, 0, 0, 1, 0},
    [LONG_BINGET] = {FETCH, 0, 0, 4, 0},
    [POP] = {DISCARD, 1, MUST_LOAD, 0, 0},
    [POP_MARK] = {DISCARD, TO_MARK, MUST_LOAD, 0, 0},
};

enum { CREATED = -1, IS_MARK = -2 };

typedef struct {
    int32_t start, flags;
    int32_t source; /* the definition that was fetched, CREATED or IS_MARK */
} Entry;

typedef struct {
    PickleScan *scan;
    Vector stack;
    Vector memo;     /* the definition at each index of the memo, or -1 */
    int has_indices; /* whether an object has been stored at an explicit index */
    int is_closed;   /* whether the keys and the values have been combined into a tuple */
    int has_stopped;
    int is_segment; /* whether a list of counts precedes the values */
} Scanner;

static inline uint64_t
read_argument(const char *opcode, int bytes)
{
    uint64_t number = 0;
    for (; bytes > 0; bytes--) {
        number = number << 8 | (uint8_t)opcode[bytes];
    }
    return number;
}

static inline size_t
measure(const Effect *effect, const char *at, const char *end)
{
    size_t bytes = 1 + (size_t)effect->argument_bytes, available = (size_t)(end - at);
    if (effect->action == UNKNOWN || bytes > available) {
        return 0;
    }
    uint64_t length = effect->is_length ? read_argument(at, effect->argument_bytes) : 0;
    return length > available - bytes ? 0 : bytes + (size_t)length;
}

size_t
opcode_bytes(const char *at, const char *end)
{
    return measure(&EFFECTS[(uint8_t)*at], at, end);
}

/* All remaining functions return 1 on success, 0 to abandon the scan, or -1 with an exception set. */

static int
grow(Vector *vector, size_t element_bytes)
{
    int32_t capacity = Py_MAX(1024, 2 * vector->capacity);
    void *elements = PyMem_Realloc(vector->elements, (size_t)capacity * element_bytes);
    if (elements == NULL) {
        PyErr_NoMemory();
        return -1;
    }
    vector->elements = elements;
    vector->capacity = capacity;
    return 1;
}

/* Append an element of the given type. The remaining arguments are its fields. */
#define APPEND_TO(vector, Type, ...)                                          \
    ((vector).count == (vector).capacity && grow(&(vector), sizeof(Type)) < 0 \
         ? -1                                                                 \
         : (((Type *)(vector).elements)[(vector).count++] = (Type){__VA_ARGS__}, 1))

static inline int
store(Scanner *scanner, const char *at, int32_t offset, uint8_t bytes)
{
    PickleScan *scan = scanner->scan;
    uint64_t index = bytes == 1 ? (uint64_t)scanner->memo.count : read_argument(at, bytes - 1);
    if (index > SCANNED_BYTES_MAX || (bytes == 1 && scanner->has_indices)) {
        return 0;
    }
    scanner->has_indices = bytes > 1;
    while ((uint64_t)scanner->memo.count <= index) {
        if (APPEND_TO(scanner->memo, int32_t, -1) < 0) {
            return -1;
        }
    }
    ((int32_t *)scanner->memo.elements)[index] = scan->definitions.count;
    if (APPEND_TO(scan->uses, MemoUse, offset, scan->definitions.count, bytes, 0) < 0) {
        return -1;
    }
    return APPEND_TO(scan->definitions, Definition, offset, 0, 0, 0, 0);
}

static inline int
fetch(Scanner *scanner, const char *at, int32_t offset, uint8_t bytes)
{
    PickleScan *scan = scanner->scan;
    uint64_t index = read_argument(at, bytes - 1);
    int32_t definition = index < (uint64_t)scanner->memo.count ? ((int32_t *)scanner->memo.elements)[index] : -1;
    if (definition < 0) {
        return 0;
    }
    ((Definition *)scan->definitions.elements)[definition].last_use = offset;
    if (APPEND_TO(scan->uses, MemoUse, offset, definition, bytes, 1) < 0) {
        return -1;
    }
    return APPEND_TO(scanner->stack, Entry, offset, 0, definition);
}

/* Record the stack entries from ``first`` on as the next values. The last of them ends at ``end``. */
static int
add_values(Scanner *scanner, int32_t first, int32_t end)
{
    PickleScan *scan = scanner->scan;
    const Entry *stack = scanner->stack.elements;
    /* Values with keys might be shuffled, and pairs.h shuffles plain tuples and lists faster than fragments. */
    int32_t required_flags = stack[0].flags & NESTED ? COSTLY : NESTED;
    for (int32_t at = first; at < scanner->stack.count; at++, scan->value_count++) {
        int32_t start = stack[at].start, next = at + 1 < scanner->stack.count ? stack[at + 1].start : end;
        int is_separable =
            (stack[at].flags & (required_flags | MUST_LOAD)) == required_flags && next - start <= SPAN_BYTES_MAX;
        if (is_separable && APPEND_TO(scan->spans, ValueSpan, scan->value_count, start, next) < 0) {
            return -1;
        }
    }
    return scan->spans.count > 0;
}

/* Handle an opcode that affects one of the lowest stack entries, which should be the lists. */
static int
change_lists(Scanner *scanner, uint8_t opcode, int32_t base, int32_t offset)
{
    const Entry *stack = scanner->stack.elements;
    const char *code = PyBytes_AS_STRING(scanner->scan->code.bytes);
    if (scanner->is_closed) {
        return 0;
    }
    int are_lists = base == 1 + scanner->is_segment;
    for (int32_t at = 0; are_lists && at <= base; at++) {
        are_lists = code[stack[at].start] == EMPTY_LIST;
    }
    if (are_lists && opcode == APPENDS) {
        scanner->scan->values_start = stack[base].start;
        return add_values(scanner, base + 2, offset);
    }
    /* A value that is appended on its own never gets a span, so that every span follows a mark. */
    if (are_lists && opcode == APPEND) {
        scanner->scan->value_count++;
        return scanner->scan->spans.count > 0;
    }
    scanner->is_closed = base == 0 && opcode == (scanner->is_segment ? TUPLE3 : TUPLE2);
    return scanner->is_closed || scanner->scan->value_count == 0;
}

/* Replace an opcode's operands with one entry. Discarded entries become part of the entry below them. */
static inline int
merge_operands(Scanner *scanner, uint8_t opcode, int32_t offset)
{
    const Effect *effect = &EFFECTS[opcode];
    Entry *stack = scanner->stack.elements;
    int32_t top = scanner->stack.count - 1, base = top + 1 - effect->operands, flags = effect->flags | NESTED;
    if (effect->operands == TO_MARK) {
        base = top;
        while (base >= 0 && stack[base].source != IS_MARK) {
            base--;
        }
    }
    base -= effect->action == MODIFY;
    if (base < 0) {
        return 0;
    }
    int status = base <= 1 + scanner->is_segment ? change_lists(scanner, opcode, base, offset) : 1;
    if (status <= 0) {
        return status;
    }
    if (effect->action == DISCARD) {
        stack[Py_MAX(0, base - 1)].flags |= flags;
        scanner->stack.count = base;
        return 1;
    }
    int is_fetched = stack[base].source >= 0;
    if (effect->action == CALL && is_fetched) {
        Definition *definitions = scanner->scan->definitions.elements;
        definitions[stack[base].source].calls |= opcode == NEWOBJ ? CALLS_NEW : CALLS_ITSELF;
    }
    /* An unknown function cannot be called later, and a shared object cannot be modified or copied later. */
    if ((effect->action == CALL && !is_fetched) || (effect->action == MODIFY && is_fetched) ||
        (opcode == BUILD && stack[top].source >= 0)) {
        flags |= MUST_LOAD;
    }
    for (int32_t at = base; at <= top; at++) {
        flags |= stack[at].flags;
    }
    stack[base].flags = flags;
    stack[base].source = CREATED;
    scanner->stack.count = base + 1;
    return 1;
}

/* Scan the code from ``offset`` to its current end. */
static int
scan_frame(Scanner *scanner, int32_t offset)
{
    OutBuffer *code = &scanner->scan->code;
    const char *at = PyBytes_AS_STRING(code->bytes) + offset, *end = code->to;
    int status = 1;
    while (status > 0 && at < end) {
        const Effect *effect = &EFFECTS[(uint8_t)*at];
        size_t bytes = measure(effect, at, end);
        if (bytes == 0) {
            scanner->has_stopped = 1;
            code->to--;
            return *at == STOP && at + 1 == end && scanner->is_closed && scanner->stack.count == 1;
        }
        if (effect->action == PUSH) {
            status = APPEND_TO(scanner->stack, Entry, offset, effect->flags, *at == MARK ? IS_MARK : CREATED);
        }
        else if (effect->action == STORE) {
            status = store(scanner, at, offset, (uint8_t)bytes);
        }
        else if (effect->action == FETCH) {
            status = fetch(scanner, at, offset, (uint8_t)bytes);
        }
        else {
            status = merge_operands(scanner, (uint8_t)*at, offset);
        }
        at += bytes;
        offset += (int32_t)bytes;
    }
    return status;
}

static int
read_exactly(PyObject *file, char *to, size_t bytes)
{
    PyObject *data = PyObject_CallMethod(file, "read", "n", (Py_ssize_t)bytes);
    int status = data == NULL ? -1 : PyBytes_Check(data) && (size_t)PyBytes_GET_SIZE(data) == bytes;
    if (status > 0) {
        memcpy(to, PyBytes_AS_STRING(data), bytes);
    }
    Py_XDECREF(data);
    return status;
}

/* Append the next frame to the code. The pickle module writes long strings outside of frames, which ends the scan. */
static int
read_frame(OutBuffer *code, PyObject *file)
{
    /* The frame's header, and the first two bytes of its body. */
    char head[11];
    int status = read_exactly(file, head, sizeof head);
    if (status <= 0) {
        return status;
    }
    uint64_t bytes = read_argument(head, 8);
    /* Keys without a memo come from pickles.h, so their values are plain, and not worth scanning. */
    int is_plain = written_bytes(code) == 0 && head[9] == EMPTY_LIST && head[10] == MARK;
    if ((uint8_t)head[0] != FRAME || bytes < 2 || bytes > SCANNED_BYTES_MAX - written_bytes(code) || is_plain) {
        return 0;
    }
    if (ensure_capacity(code, (size_t)bytes) < 0) {
        return -1;
    }
    char *body = memcpy(code->to, head + 9, 2);
    code->to += bytes;
    return read_exactly(file, body + 2, (size_t)bytes - 2);
}

int
scan_pickle(PickleScan *scan, PyObject *file, int is_segment)
{
    char protocol[2];
    int status = read_exactly(file, protocol, sizeof protocol);
    if (status <= 0) {
        return status;
    }
    if ((uint8_t)protocol[0] != PROTO) {
        return 0;
    }
    /* Allocate the uses even if there are none, so that callers can compute pointers into them. */
    if (init_out_buffer(&scan->code) < 0 || grow(&scan->uses, sizeof(MemoUse)) < 0) {
        return -1;
    }
    Scanner scanner = {.scan = scan, .is_segment = is_segment};
    while (!scanner.has_stopped) {
        int32_t offset = (int32_t)written_bytes(&scan->code);
        status = read_frame(&scan->code, file);
        if (status <= 0) {
            goto cleanup;
        }
        status = scan_frame(&scanner, offset);
        if (status <= 0) {
            goto cleanup;
        }
    }
    status = scan->spans.count > 0;
cleanup:
    PyMem_Free(scanner.stack.elements);
    PyMem_Free(scanner.memo.elements);
    return status;
}

void
clear_pickle_scan(PickleScan *scan)
{
    Py_XDECREF(scan->code.bytes);
    PyMem_Free(scan->definitions.elements);
    PyMem_Free(scan->uses.elements);
    PyMem_Free(scan->spans.elements);
}
