gradfold_layer(memory SOURCES budget.c pool.c segment.c LINKS base)
