/* Reads the plain cells of CSV as the types of their columns, as readers/csv/cell_types.py does. */

#ifndef MAP_REDUCE_TYPED_CELLS_H
#define MAP_REDUCE_TYPED_CELLS_H

#include "cells.h"

/* Give a text cell its type, if it has the most usual form of that.
 *
 * ``type`` is the first letter of str, int, float, Decimal, bool or date, 't' for a datetime, or ' ' for none.
 * ``mark`` is the decimal mark, or ' ' if only whole numbers are plain. */
RowEnd read_typed(Cell *cell, char type, char mark);

/* Add the function read_cells() to the module. -1: an exception. */
int add_typed_cell_functions(PyObject *module);

#endif
