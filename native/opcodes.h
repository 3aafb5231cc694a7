/* The pickle opcodes that items (pickles.h) use. The opcode for dates is in dates.h. */

#ifndef MAP_REDUCE_OPCODES_H
#define MAP_REDUCE_OPCODES_H

enum {
    PROTO = 0x80, FRAME = 0x95, EMPTY_LIST = ']', MARK = '(', APPENDS = 'e', STOP = '.',
    EMPTY_TUPLE = ')', TUPLE1 = 0x85, TUPLE2 = 0x86, TUPLE3 = 0x87, TUPLE = 't',
    EMPTY_DICT = '}', SETITEMS = 'u',
    SHORT_TEXT = 0x8c, TEXT = 'X', SHORT_BYTES = 'C', BYTES = 'B',
    INT1 = 'K', INT2 = 'M', INT4 = 'J', LONG = 0x8a, FLOAT = 'G',
    NONE = 'N', TRUE = 0x88, FALSE = 0x89,
};

#endif
