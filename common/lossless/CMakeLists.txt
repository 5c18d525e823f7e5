gradfold_layer(lossless
    SOURCES
        cores.c
        heuristic.c
        planes.c
        sections.c
    LINKS proto base PkgConfig::ZSTD
)
