gradfold_layer(base SOURCES
    arena.c
    budget.c
    code.c
    command_line.c
    dtype.c
    error.c
    folders.c
    heap.c
    mapping.c
    must.c
    pool.c
    segment.c
    servers.c
    shape.c
    utf8.c
)
