/* A simple client: blocking sockets with a deadline, one call for each frame. Any error fails the
 * test. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/arena.h"
#include "gradfold.pb-c.h"
#include "proto/ip_address.h"

typedef Gradfold__V1__Request wire_request;
typedef Gradfold__V1__Response wire_response;

/* The last answer of a connection. */
struct wire {
    int fd;
    struct arena arena;
    wire_response *response;
    uint8_t *header;
    uint8_t *body;
    size_t body_bytes;
};

void wire_connect(struct wire *wire, const struct ip_address *address);
void wire_close(struct wire *wire);

/* Sends all bytes. */
void wire_write(struct wire *wire, const void *bytes, size_t n);

/* Sends the prefix and the header. The caller sends the body. */
void wire_send_header(struct wire *wire, const wire_request *request, uint64_t body_bytes);
void wire_send(struct wire *wire, const wire_request *request, const void *body, size_t n);

/* Waits for the next response, which is valid until the next call, and returns its code. */
int wire_receive(struct wire *wire);
int wire_ask(struct wire *wire, const wire_request *request);

/* Does nothing arrive within 50 ms? */
bool wire_is_silent(struct wire *wire);

/* The server has closed the connection without a reset. */
void wire_expect_end(struct wire *wire);
/* The server has closed or reset the connection. */
void wire_expect_gone(struct wire *wire);

/* -- Requests about a job with one f32 vector -- */

void wire_create(struct wire *wire, const char *job, uint64_t elements, uint32_t world_size);
void wire_create_planned(struct wire *wire, const char *job, uint64_t elements, uint32_t world_size,
                         uint64_t round_bytes);

/* Creates a job of two workers that folds early. On a server with wire_tight_bytes() for jobs, it
 * has staging for one push, not for two. */
void wire_create_tight(struct wire *wire, const char *job, uint64_t elements);
uint64_t wire_tight_bytes(uint64_t elements);

/* Sends the header of a push to round 0. The sequence is also the request's id. */
void wire_push_header(struct wire *wire, const char *job, uint64_t elements, uint32_t worker,
                      uint64_t sequence, bool final);

/* Asks for the sums of round 0. */
void wire_pull(struct wire *wire, const char *job, uint64_t id, uint64_t wait_ms);

/* A new array with this value in all elements. */
float *wire_floats(uint64_t elements, float value);
