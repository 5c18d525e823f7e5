/* Addresses and lists of servers as a user writes them, and which server has a job. */
#pragma once

#include <stdbool.h>
#include <stddef.h>
#include <stdint.h>

#include "base/checked.h"

enum {
    SERVERS_MAX = 64,
    /* The members that a machine knows, with itself. That leaves room among its servers for the
     * addresses of a join command. */
    MEMBERS_MAX = 61,
    SERVER_TEXT_MAX = 300
};

struct address {
    char host[256];
    char port[6];
    char ip[64];      /* the one address of `host` to connect to; "": any of them */
    char path[108];   /* the path of a Unix socket; "": host and port are used */
    bool shares_name; /* `host` stands for several servers, so only `ip` identifies this one */
    enum route {
        ROUTE_UNKNOWN,
        ROUTE_DIRECT,
        ROUTE_PROXY
    } last_route; /* see client/link/routes.h */
};

/* Reads "host:port", "1.2.3.4:port", "[::1]:port" or "unix:/path". The default port is 7433.
 * Returns what is wrong, or NULL. */
MUST_USE const char *address_read(const char *text, struct address *address);

struct servers {
    size_t n;
    char text[SERVERS_MAX][SERVER_TEXT_MAX];
};

/* Reads a list such as "a:7433,b:7433" or "node{01..16}:7433". An address stands for one address
 * for each number of its ranges. Does not check the addresses. Returns what is wrong, or NULL. */
MUST_USE const char *servers_read(const char *list, struct servers *servers);

/* Returns which of n servers has a part of the job. All clients must agree, so the rule never
 * changes: docs/reference/protocol.md describes it. */
size_t server_of_part(const char *job, uint32_t number, size_t n);
