gradfold_layer(access SOURCES gate.c rights.c token.c
    LINKS tls base Threads::Threads
)
