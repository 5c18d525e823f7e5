gradfold_layer(access SOURCES environment.c gate.c rights.c token.c
    LINKS tls base Threads::Threads
)
