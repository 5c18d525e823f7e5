gradfold_layer(base SOURCES
    arena.c
    code.c
    command_line.c
    dtype.c
    error.c
    folders.c
    fused.c
    heap.c
    mapping.c
    must.c
    servers.c
    shape.c
    utf8.c
)

# The sums depend on no optimization of other layers.
set_source_files_properties(fused.c PROPERTIES COMPILE_OPTIONS -fno-lto)
