/* Splits text into lines, either as a list or one at a time for a map function.
 *
 * A short map function takes little longer than creating its line, storing it in a list and freeing it. ASCII text
 * can therefore be read through an iterator that creates each line on demand. Most map functions do not keep a
 * reference to the line. The iterator is then its only owner, and reuses the object for the next line of similar
 * length.
 */

#ifndef MAP_REDUCE_LINES_H
#define MAP_REDUCE_LINES_H

#include "support.h"

int is_ascii(const char *data, Py_ssize_t length);

/* Decode UTF-8 into a str. Set ``ascii`` if the data is known to be ASCII. Return NULL with an exception set on
 * failure. */
PyObject *text_from(const char *data, Py_ssize_t length, int ascii, const char *errors);

/* Add count_line_ends(), lines_of() and the AsciiLines type to the module. Return -1 with an exception set on
 * failure. */
int add_line_functions(PyObject *module);

#endif
