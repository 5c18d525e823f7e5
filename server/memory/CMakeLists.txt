gradfold_layer(memory SOURCES pool.c segment.c LINKS base)
