gradfold_layer(unauthenticated SOURCES unauthenticated.c LINKS base PkgConfig::XXHASH)
