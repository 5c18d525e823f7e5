gradfold_layer(base SOURCES
    arena.c
    code.c
    command_line.c
    dtype.c
    error.c
    folders.c
    heap.c
    mapping.c
    must.c
    servers.c
    shape.c
    utf8.c
)
