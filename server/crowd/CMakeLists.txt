gradfold_layer(crowd SOURCES crowd.c LINKS base PkgConfig::XXHASH)
