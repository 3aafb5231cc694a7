/* The pickle opcodes that items (pickles.h) and fragments (fragments.h) use. The opcode for dates is in dates.h. */

#ifndef MAP_REDUCE_OPCODES_H
#define MAP_REDUCE_OPCODES_H

enum {
    PROTO = 0x80,
    FRAME = 0x95,
    EMPTY_LIST = ']',
    MARK = '(',
    APPENDS = 'e',
    STOP = '.',
    EMPTY_TUPLE = ')',
    TUPLE1 = 0x85,
    TUPLE2 = 0x86,
    TUPLE3 = 0x87,
    TUPLE = 't',
    EMPTY_DICT = '}',
    SETITEMS = 'u',
    SHORT_TEXT = 0x8c,
    TEXT = 'X',
    SHORT_BYTES = 'C',
    BYTES = 'B',
    INT1 = 'K',
    INT2 = 'M',
    INT4 = 'J',
    LONG = 0x8a,
    FLOAT = 'G',
    NONE = 'N',
    TRUE = 0x88,
    FALSE = 0x89,

    /* Items do not use the remaining opcodes. */
    APPEND = 'a',
    SETITEM = 's',
    BYTEARRAY = 0x96,
    HUGE_LONG = 0x8b,
    EMPTY_SET = 0x8f,
    ADDITEMS = 0x90,
    FROZENSET = 0x91,
    STACK_GLOBAL = 0x93,
    REDUCE = 'R',
    NEWOBJ = 0x81,
    BUILD = 'b',
    MEMOIZE = 0x94,
    BINPUT = 'q',
    LONG_BINPUT = 'r',
    BINGET = 'h',
    LONG_BINGET = 'j',
    POP = '0',
    POP_MARK = '1',
    NEXT_BUFFER = 0x97,
};

#endif
