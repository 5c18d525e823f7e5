/* Starts, observes and stops a gradfoldd on free ports. */
#pragma once

#include <stdbool.h>
#include <stdint.h>
#include <sys/types.h>

struct gradfoldd {
    pid_t pid;
    char folder[64];
    char address[64];
    char admin[64];
};

/* program: a path. tls: clients need TLS and a token, which is then in the environment for the
 * library and for child processes. options: more options of gradfoldd; the list ends with NULL.
 * Returns false and prints the reason if the server is not ready within 60 s. */
bool gradfoldd_start(struct gradfoldd *d, const char *program, bool tls,
                     const char *const *options);

/* Starts a server and does not wait, for tests that kill it at any moment. command: the program and
 * its options; the list ends with NULL. */
pid_t gradfoldd_spawn(const char *const *command);

/* Sends SIGTERM and returns the wait status: 0 after a normal stop. Kills the server after 60 s. */
int gradfoldd_stop(struct gradfoldd *d);

/* Has the server ended by itself? */
bool gradfoldd_died(struct gradfoldd *d);

/* Returns a metric without labels from /metrics, or -1 if there is none. */
double gradfoldd_metric(const struct gradfoldd *d, const char *name);

/* Reads the resident memory and the number of descriptors from /proc. */
bool gradfoldd_look(const struct gradfoldd *d, uint64_t *resident_bytes, unsigned *descriptors);

/* Returns a blocking TCP connection to "1.2.3.4:port" with timeouts of 5 s, or -1. */
int connect_to(const char *address);

/* Is /dev/shm large enough for a state directory? In a container, it has only 64 MB by default. */
bool dev_shm_has_room(void);

/* Monotonic clock. */
int64_t now_ms(void);

/* Random numbers from a seed; random_below() returns less than n. */
uint64_t random_next(uint64_t *state);
uint64_t random_below(uint64_t *state, uint64_t n);
