gradfold_layer(options SOURCES options.c LINKS proto core log base)
