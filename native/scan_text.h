/* The scanners for delimited lines and for CSV. See scan_text.c. */

#ifndef MAP_REDUCE_SCAN_TEXT_H
#define MAP_REDUCE_SCAN_TEXT_H

#include "cells.h"

PyObject *scan_lines(PyObject *module, PyObject *args);
PyObject *scan_csv(PyObject *module, PyObject *args);

#endif
