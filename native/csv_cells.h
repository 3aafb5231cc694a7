/* Locates the cells of plain CSV rows without copying them. This file does not use Python objects.
 *
 *     CsvText text = {.at = data, .end = data + length, .separator = ',', .is_quoted = 1};
 *     while (text.at < text.end && csv_next_row(&text, cells, columns) == columns) { ... }
 *
 * A row is plain if Python's csv module returns the same cells, and readers/csv/rows.py has no special rule for it:
 *
 * - It is a single line, terminated by LF, CR LF or the end of the input. It contains no other CR, and no NUL.
 * - It does not start with a byte-order mark, and at least one cell is not empty.
 * - The closing quote of a quoted cell is immediately followed by a separator or the end of the line.
 *
 * The caller must check that a row has the right number of cells, that it does not repeat the header, and that the
 * bytes are valid in their encoding. The encoding must never use an ASCII byte within another character. UTF-8 meets
 * this requirement.
 */

#ifndef MAP_REDUCE_CSV_CELLS_H
#define MAP_REDUCE_CSV_CELLS_H

#include <stddef.h>
#include <string.h>

#include "byte_search.h"

#define CSV_NOT_PLAIN (-1)

typedef struct {
    const char *at, *end; /* start of the next row, and end of the input */
    char separator;       /* ASCII, but not a quote, CR, LF or NUL */
    int is_quoted;        /* whether a leading quote starts a quoted cell; otherwise quotes are literal */
    int skips_spaces;     /* whether a cell's leading spaces are skipped; 0 if the separator is a space */
} CsvText;

typedef struct {
    const char *start; /* after the opening quote, if there is one */
    ptrdiff_t length;  /* in bytes, without the enclosing quotes */
    int is_escaped;    /* whether the cell contains doubled quotes, which require csv_unescape() */
} CsvCell;

/* Return a pointer to the next ``wanted``, CR, LF or NUL byte, or ``end`` if there is none. */
static inline const char *
csv_find(const char *at, const char *end, char wanted)
{
    return find_stop(at, end, (StopBytes){(unsigned char)wanted, '\r', '\n', .up_to = 0});
}

/* Read the cell that starts at ``at``. Return the position after it, or NULL if its quote is not closed on this
 * line. */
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

/* Store the next row's cells in ``cells``, advance to the following row, and return the number of cells. Return
 * CSV_NOT_PLAIN and leave ``text`` unchanged if the row is not plain, has more than ``cells_max`` cells, or the
 * input is exhausted. */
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

/* Copy a cell to ``out`` with its doubled quotes collapsed, and return the new length. ``out`` must have space for
 * ``cell->length`` bytes. */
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
