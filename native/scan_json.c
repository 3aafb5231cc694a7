/* Extracts selected members from JSON Lines into Cells (cells.h). The input must be valid UTF-8.
 *
 * Each line is validated in full. A line is plain (supported by the fast path) if it is an RFC 8259 object that is
 * not deeply nested, and its selected members are neither objects nor arrays. If a name is repeated, the last member
 * wins.
 *
 * Each skip_* function takes the position of a value, and returns the position after it, or NULL if it is not plain.
 */

#include "scan_json.h"

#include "byte_search.h"

#define DEPTH_MAX 32
#define NUMBER_BYTES_MAX 400 /* Python rejects ints with too many digits */
#define ESCAPED_NAME_BYTES_MAX 256

typedef struct {
    const char *at, *end;
    int is_escaped;
} Span;

typedef struct {
    int count;
    Span names[FIELDS_MAX], values[FIELDS_MAX];
} Members;

static inline int
is_at(const char *at, const char *end, char letter)
{
    return at < end && *at == letter;
}

static inline const char *
skip_spaces(const char *at, const char *end)
{
    while (at < end && *at <= ' ' && (*at == ' ' || *at == '\t' || *at == '\r')) {
        at++;
    }
    return at;
}

/* Parse four hexadecimal digits. Return -1 if they are missing or invalid. */
static long
read_hex(const char *at, const char *end)
{
    long code = end - at >= 4 ? 0 : -1;
    for (int i = 0; i < 4 && code >= 0; i++) {
        unsigned digit = (unsigned)(at[i] - '0'), letter = (unsigned)((at[i] | 0x20) - 'a');
        code = digit < 10 ? code << 4 | digit : letter < 6 ? code << 4 | (letter + 10) : -1;
    }
    return code;
}

/* Return the character that a backslash followed by ``letter`` stands for, or 0 if the escape is invalid. */
static char
escaped_letter(char letter)
{
    static const char letters[] = "\"\\/bfnrt", decoded[] = "\"\\/\b\f\n\r\t";
    const char *found = strchr(letters, letter);
    return found == NULL ? 0 : decoded[found - letters];
}

static char *
write_utf8(char *out, long code)
{
    static const unsigned char first[] = {0, 0xc0, 0xe0, 0xf0};
    int more = (code >= 0x80) + (code >= 0x800) + (code >= 0x10000);
    *out++ = (char)(first[more] | code >> 6 * more);
    while (more--) {
        *out++ = (char)(0x80 | (code >> 6 * more & 0x3f));
    }
    return out;
}

/* Unescape callback for a JSON string that skip_string() has validated. Return -1 for a lone surrogate. */
static Py_ssize_t
unescape(const char *at, Py_ssize_t length, char *start)
{
    char *out = start;
    for (const char *end = at + length; at < end;) {
        if (*at != '\\') {
            *out++ = *at++;
            continue;
        }
        if (at[1] != 'u') {
            *out++ = escaped_letter(at[1]);
            at += 2;
            continue;
        }
        long code = read_hex(at + 2, end);
        at += 6;
        if (code >> 11 == 0xd800 >> 11) {
            long low = is_at(at, end, '\\') && at[1] == 'u' ? read_hex(at + 2, end) : 0;
            if (code >= 0xdc00 || low >> 10 != 0xdc00 >> 10) {
                return -1;
            }
            code = 0x10000 + ((code & 0x3ff) << 10 | (low & 0x3ff));
            at += 6;
        }
        out = write_utf8(out, code);
    }
    return out - start;
}

/* Return a pointer to the next quote, backslash or control character, or ``end`` if there is none. */
static inline const char *
find_special(const char *at, const char *end)
{
    return find_stop(at, end, (StopBytes){'"', '\\', '\\', .up_to = ' ' - 1});
}

static inline const char *
skip_string(const char *at, const char *end, int *is_escaped)
{
    for (at++;; at += 2) {
        at = find_special(at, end);
        if (is_at(at, end, '"')) {
            return at + 1;
        }
        if (end - at < 2 || *at != '\\' || (at[1] == 'u' ? read_hex(at + 2, end) < 0 : !escaped_letter(at[1]))) {
            return NULL;
        }
        *is_escaped = 1;
    }
}

static inline const char *
skip_digits(const char *start, const char *end)
{
    const char *at = start;
    while (at < end && (unsigned char)(*at - '0') < 10) {
        at++;
    }
    return at > start && at - start <= NUMBER_BYTES_MAX ? at : NULL;
}

static inline const char *
skip_number(const char *at, const char *end)
{
    at += *at == '-';
    at = is_at(at, end, '0') ? at + 1 : skip_digits(at, end);
    if (at != NULL && is_at(at, end, '.')) {
        at = skip_digits(at + 1, end);
    }
    if (at != NULL && at < end && (*at | 0x20) == 'e') {
        at = skip_digits(at + 1 + (is_at(at + 1, end, '-') || is_at(at + 1, end, '+')), end);
    }
    return at;
}

static inline const char *
skip_word(const char *at, const char *end, const char *word)
{
    size_t length = strlen(word);
    return (size_t)(end - at) >= length && memcmp(at, word, length) == 0 ? at + length : NULL;
}

static const char *skip_object(const char *at, const char *end, int depth, Members *wanted);
static const char *skip_array(const char *at, const char *end, int depth);

static ALWAYS_INLINE const char *
skip_value(const char *at, const char *end, int depth, int *is_escaped)
{
    if (is_at(at, end, '"')) {
        return skip_string(at, end, is_escaped);
    }
    if (at == end || depth > DEPTH_MAX) {
        return NULL;
    }
    if (*at <= '9') {
        return skip_number(at, end);
    }
    switch (*at) {
    case '{':
        return skip_object(at, end, depth + 1, NULL);
    case '[':
        return skip_array(at, end, depth + 1);
    case 't':
        return skip_word(at, end, "true");
    case 'f':
        return skip_word(at, end, "false");
    default:
        return skip_word(at, end, "null");
    }
}

static const char *
skip_array(const char *at, const char *end, int depth)
{
    int is_escaped;
    if (is_at(skip_spaces(at + 1, end), end, ']')) {
        return skip_spaces(at + 1, end) + 1;
    }
    do {
        if ((at = skip_value(skip_spaces(at + 1, end), end, depth, &is_escaped)) == NULL) {
            return NULL;
        }
        at = skip_spaces(at, end);
    } while (is_at(at, end, ','));
    return is_at(at, end, ']') ? at + 1 : NULL;
}

/* Record a member's value if the member is selected. Return 0 if its name cannot be unescaped by the fast path. */
static inline int
record_member(Members *wanted, Span name, Span value)
{
    char unescaped[ESCAPED_NAME_BYTES_MAX];
    Py_ssize_t length = name.end - name.at;
    if (name.is_escaped) {
        length = length > ESCAPED_NAME_BYTES_MAX ? -1 : unescape(name.at, length, unescaped);
        name.at = unescaped;
    }
    for (int field = 0; field < wanted->count; field++) {
        const Span *own = &wanted->names[field];
        if (own->end - own->at == length && (!length || *own->at == *name.at) &&
            memcmp(own->at, name.at, (size_t)length) == 0) {
            wanted->values[field] = value;
        }
    }
    return length >= 0;
}

static const char *
skip_object(const char *at, const char *end, int depth, Members *wanted)
{
    if (is_at(skip_spaces(at + 1, end), end, '}')) {
        return skip_spaces(at + 1, end) + 1;
    }
    do {
        Span name = {0}, value = {0};
        at = skip_spaces(at + 1, end);
        if (!is_at(at, end, '"')) {
            return NULL;
        }
        name.at = at + 1;
        if ((at = skip_string(at, end, &name.is_escaped)) == NULL) {
            return NULL;
        }
        name.end = at - 1;
        if (!is_at(at = skip_spaces(at, end), end, ':')) {
            return NULL;
        }
        value.at = skip_spaces(at + 1, end);
        value.end = skip_value(value.at, end, depth, &value.is_escaped);
        if (value.end == NULL || (wanted != NULL && !record_member(wanted, name, value))) {
            return NULL;
        }
        at = skip_spaces(value.end, end);
    } while (is_at(at, end, ','));
    return is_at(at, end, '}') ? at + 1 : NULL;
}

static inline RowEnd
read_value(Span value, Cell *cell)
{
    switch (value.at == NULL ? '{' : *value.at) {
    case '"':
        *cell = text_cell(value.at + 1, value.end - value.at - 2, value.is_escaped ? unescape : NULL);
        return ROW_ADDED;
    case 't':
    case 'f':
    case 'n':
        *cell = (Cell){.kind = *value.at == 'n' ? CELL_NULL : CELL_BOOL, .bits = *value.at == 't'};
        return ROW_ADDED;
    case '{':
    case '[':
        return ROW_NOT_PLAIN;
    default:
        return parse_number(value.at, value.end, cell);
    }
}

/* Add the line at ``*line`` as a row, and advance to the next line on success. */
static inline RowEnd
add_line(Cells *cells, Members *wanted, const char **line, const char *end)
{
    for (int field = 0; field < wanted->count; field++) {
        wanted->values[field].at = NULL;
    }
    const char *at = skip_spaces(*line, end);
    if (!is_at(at, end, '{') || (at = skip_object(at, end, 0, wanted)) == NULL) {
        return ROW_NOT_PLAIN;
    }
    at = skip_spaces(at, end);
    RowEnd ended = at == end || *at == '\n' ? ROW_ADDED : ROW_NOT_PLAIN;
    Cell found[FIELDS_MAX];
    for (int field = 0; field < wanted->count && ended == ROW_ADDED; field++) {
        ended = read_value(wanted->values[field], &found[field]);
    }
    if (ended == ROW_ADDED && (ended = add_row(cells, found)) == ROW_ADDED) {
        *line = at + (at < end);
    }
    return ended;
}

/* Initialize ``wanted`` from a tuple of member names. Return -1 with an exception set on failure. */
static int
init_members(Members *wanted, PyObject *names)
{
    for (wanted->count = 0; wanted->count < PyTuple_GET_SIZE(names); wanted->count++) {
        char *name;
        Py_ssize_t length;
        if (PyBytes_AsStringAndSize(PyTuple_GET_ITEM(names, wanted->count), &name, &length) < 0) {
            return -1;
        }
        wanted->names[wanted->count] = (Span){name, name + length, 0};
    }
    return 0;
}

PyObject *
scan_json(PyObject *module, PyObject *args)
{
    Py_buffer data;
    PyObject *names;
    Py_ssize_t start;
    int keys, is_number;
    if (!PyArg_ParseTuple(args, "O!iiy*n", &PyTuple_Type, &names, &keys, &is_number, &data, &start)) {
        return NULL;
    }
    Members wanted;
    const char *end = scan_end(&data, start), *at = end == NULL ? data.buf : (const char *)data.buf + start;
    Cells *cells = end == NULL ? NULL : new_cells(module, names, keys, is_number);
    RowEnd ended = cells == NULL || init_members(&wanted, names) < 0 ? ROW_FAILED : ROW_ADDED;
    while (ended == ROW_ADDED && at < end) {
        ended = add_line(cells, &wanted, &at, end);
    }
    PyObject *result = scan_result(cells, ended, at - (const char *)data.buf);
    PyBuffer_Release(&data);
    return result;
}
