gradfold_layer(access SOURCES environment.c authenticator.c rights.c token.c
    LINKS tls base Threads::Threads
)
