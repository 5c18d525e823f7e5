/* An admin server with a core, and clients that are plain sockets. */
#pragma once

#include <stdbool.h>
#include <stddef.h>

#include <jansson.h>
#include <uv.h>

#include "admin/admin.h"
#include "core_rig.h"

struct fixture {
    uv_loop_t loop;
    struct rig rig;
    struct admin *admin; /* NULL once it has closed */
    struct admin_numbers numbers;
    struct ip_address address; /* of the admin */
    uv_mutex_t mutex;
    struct admin_config config;
    unsigned turns; /* of the loop so far */
};

/* The data that a client received until the connection was closed. */
struct answer {
    int status;  /* 0 if the answer is not HTTP */
    char *bytes; /* the whole answer, terminated */
    size_t length;
    char *body; /* points into bytes; the chunks are joined */
    size_t body_length;
};

int set_up(void **state);
int tear_down(void **state);

/* Replaces the admin server by one with other limits. */
void fixture_restart(struct fixture *f, const struct admin_limits *limits);

/* Stops the admin server. Returns false if that takes longer than ms. */
bool fixture_stop(struct fixture *f, uint64_t ms);

/* Runs the loop for ms. */
void fixture_run(struct fixture *f, uint64_t ms);

/* Returns a connected socket. */
int fixture_connect(struct fixture *f);

/* Sends all bytes while the loop runs. */
void fixture_send(struct fixture *f, int fd, const char *bytes);

/* Reads until the server closes the connection. Returns false if that takes longer than ms. */
bool fixture_receive(struct fixture *f, int fd, uint64_t ms, struct answer *answer);

/* Sends one request, such as "GET /metrics", on a new connection. Free the answer. */
struct answer fixture_ask(struct fixture *f, const char *method_and_path);

void answer_free(struct answer *answer);

/* Returns the body as JSON. Free it with json_decref(). */
json_t *fixture_json(struct fixture *f, const char *path);
