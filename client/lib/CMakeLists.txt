gradfold_layer(lib
    SOURCES
        buffer.c
        client.c
        drive.c
        job.c
        jobs.c
        key_calls.c
        op.c
        pull.c
        push.c
        spec.c
        transfer.c
        view.c
    LINKS environment link
)
