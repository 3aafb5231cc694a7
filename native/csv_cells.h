/* Finds the cells in plain rows of CSV, without copying them. It knows nothing of Python objects.
 *
 *     CsvText text = {.at = data, .end = data + length, .separator = ',', .is_quoted = 1};
 *     while (text.at < text.end && csv_next_row(&text, cells, columns) == columns) { ... }
 *
 * A row is plain if Python's csv module gives the same cells, and readers/csv/rows.py has no rule for it:
 *
 * - It is one line, which ends with LF, with CR LF, or with the text. It contains no other CR, and no NUL.
 * - It does not begin with a byte-order mark, and at least one cell is not empty.
 * - The closing quote of a quoted cell is directly before a separator or the end of the line.
 *
 * The caller checks the rest: that a row has the right number of cells, that it does not repeat the header, and that
 * the bytes are valid in their encoding. That must be an encoding in which no other character contains an ASCII
 * byte, such as UTF-8.
 */

#ifndef MAP_REDUCE_CSV_CELLS_H
#define MAP_REDUCE_CSV_CELLS_H

#include <stddef.h>
#include <string.h>

#include "byte_search.h"

#define CSV_NOT_PLAIN (-1)

typedef struct {
    const char *at, *end; /* the beginning of the next row, and the end of the text */
    char separator;       /* ASCII, but not a quote, CR, LF or NUL */
    int is_quoted;        /* whether a quote at the beginning of a cell encloses it; otherwise quotes are text */
    int skips_spaces;     /* whether spaces at the beginning of a cell are left out; not if they are separators */
} CsvText;

typedef struct {
    const char *start; /* after the opening quote, if there is one */
    ptrdiff_t length;  /* in bytes, without the enclosing quotes */
    int is_escaped;    /* whether it has doubled quotes, so that csv_unescape() is needed to get its text */
} CsvCell;

/* The first ``wanted``, CR, LF or NUL from ``at`` on, or ``end``. */
static inline const char *
csv_find(const char *at, const char *end, char wanted)
{
    return find_stop(at, end, (StopBytes){(unsigned char)wanted, '\r', '\n', .up_to = 0});
}

/* Read the cell that begins at ``at``. Returns the position after it; NULL if its quote is not closed in the line. */
static inline const char *
csv_read_cell(const CsvText *text, const char *at, CsvCell *cell)
{
    const char *end = text->end;
    while (text->skips_spaces && at < end && *at == ' ') {
        at++;
    }
    cell->is_escaped = 0;
    if (!(text->is_quoted && at < end && *at == '"')) {
        cell->start = at;
        at = csv_find(at, end, text->separator);
        cell->length = at - cell->start;
        return at;
    }
    cell->start = ++at;
    for (;; at += 2) {
        at = csv_find(at, end, '"');
        if (at == end || *at != '"') {
            return NULL;
        }
        if (at + 1 == end || at[1] != '"') {
            cell->length = at - cell->start;
            return at + 1;
        }
        cell->is_escaped = 1;
    }
}

/* Put the cells of the next row into ``cells``, move on to the row after it, and return the number of cells.
 * CSV_NOT_PLAIN: the row is not plain or has more than ``cells_max`` cells, or the text has ended; ``text`` is then
 * unchanged. */
static inline ptrdiff_t
csv_next_row(CsvText *text, CsvCell *cells, ptrdiff_t cells_max)
{
    const char *at = text->at, *end = text->end;
    if (end - at >= 3 && memcmp(at, "\xef\xbb\xbf", 3) == 0) {
        return CSV_NOT_PLAIN;
    }
    ptrdiff_t count = 0, text_bytes = 0;
    for (;; at++) {
        if (count == cells_max || (at = csv_read_cell(text, at, &cells[count])) == NULL) {
            return CSV_NOT_PLAIN;
        }
        text_bytes += cells[count++].length;
        if (at == end || *at != text->separator) {
            break;
        }
    }
    at += end - at >= 2 && *at == '\r';
    if (text_bytes == 0 || (at < end && *at != '\n')) {
        return CSV_NOT_PLAIN;
    }
    text->at = at + (at < end);
    return count;
}

/* Write the text of an escaped cell to ``out``, which has room for ``cell->length`` bytes. Returns its length. */
static inline ptrdiff_t
csv_unescape(const CsvCell *cell, char *out)
{
    ptrdiff_t length = 0;
    for (ptrdiff_t at = 0; at < cell->length; at++) {
        out[length++] = cell->start[at];
        at += cell->start[at] == '"';
    }
    return length;
}

#endif
