gradfold_layer(access SOURCES crowd.c gate.c rights.c token.c
    LINKS tls base Threads::Threads PkgConfig::XXHASH
)
