/* The lines of a text: all in a list, or one at a time for map.
 *
 * A short map function takes little longer than it takes to make its line, keep it in a list, and free it. So ASCII
 * text can be read through an iterator that makes each line when it is wanted. Mostly map does not keep the line.
 * Then the iterator is its only owner, and writes the next line of about that length into the same object.
 */

#ifndef MAP_REDUCE_LINES_H
#define MAP_REDUCE_LINES_H

#include "support.h"

int is_ascii(const char *data, Py_ssize_t length);

/* Decode UTF-8 into a str. ``ascii``: the text is known to be ASCII. NULL: an exception. */
PyObject *text_from(const char *data, Py_ssize_t length, int ascii, const char *errors);

/* Add count_line_ends, lines_of and the type AsciiLines to the module. -1: an exception. */
int add_line_functions(PyObject *module);

#endif
