gradfold_layer(lossless
    SOURCES
        heuristic.c
        planes.c
        sections.c
    LINKS proto base PkgConfig::ZSTD
)
