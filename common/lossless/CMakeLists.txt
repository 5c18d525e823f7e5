gradfold_layer(lossless
    SOURCES
        gauge.c
        planes.c
        sections.c
    LINKS proto base PkgConfig::ZSTD
)
