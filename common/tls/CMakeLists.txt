gradfold_layer(tls
    SOURCES
        channel.c
        credentials.c
        identity.c
        pin.c
        trust.c
    LINKS proto base PkgConfig::OPENSSL Threads::Threads
)
