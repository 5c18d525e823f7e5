/* Hello, the first request on each connection. gf_ping() sends it, too. */
#pragma once

#include "base/error.h"
#include "link/request.h"

/* The server's answer to the greeting. */
struct hello_answer {
    uint32_t protocol;
    char version[64];
    uint64_t max_header_bytes; /* 0: the limit is unknown */
    uint64_t max_body_bytes;
    uint64_t memory_left; /* bytes that a new job can reserve */
    uint64_t started_us;
    uint32_t n_dead_ranks;
    uint16_t dead_ranks[GF_RANKS_MAX];
    uint32_t server_id; /* tells servers apart; 0: no server has answered yet */
    bool shared;        /* the connection shares memory with the server */
    /* path of the server's Unix socket; "": there is none that this client can use */
    char unix_path[108];
    char ticket[64]; /* ticket that the client sends on the Unix socket; "": there is none */
    char proof[64];  /* proof that the server must send on the Unix socket; "": there is none */
    char refusal[ERROR_MESSAGE_MAX]; /* why only the Unix socket may admit this client; or "" */
    int survives;                    /* enum gf_survives */
    /* While a request has no answer, the server sends something at least this often. 0: it need
     * not. */
    uint32_t heartbeat_ms;
    bool takes_goodbye;
    bool takes_weights;
    bool takes_shares;
    bool takes_pieces;
    bool takes_optimizers;
    bool lossless; /* compressed or raw sections follow this answer: see lossless/sections.h */
};

/* Makes a request that is not submitted yet. *request is set on success only. */
gf_code hello_new(struct link *link, uint32_t timeout_ms, struct request **request,
                  gf_error *error);

/* Makes link->greeting, the first request of a connection. */
gf_code hello_new_greeting(struct link *link, gf_error *error);

/* Returns the answer to a successful request. */
const struct hello_answer *hello_answer(const struct request *request);
