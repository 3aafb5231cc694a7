/* The scanner for Arrow columns. See scan_arrow.c. */

#ifndef MAP_REDUCE_SCAN_ARROW_H
#define MAP_REDUCE_SCAN_ARROW_H

#include "cells.h"

PyObject *scan_arrow(PyObject *module, PyObject *args);

#endif
