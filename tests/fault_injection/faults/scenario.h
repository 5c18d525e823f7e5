/* A scenario: what clients and server do while calls fail. */
#pragma once

#include "rig.h"

struct scenario {
    const char *name;
    void (*options)(struct rig *rig); /* changes the server's options; NULL: keeps them */
    void (*prepare)(struct rig *rig); /* runs before the fault is armed; NULL: nothing */
    void (*act)(struct rig *rig);     /* runs on the client side, with the fault */
    bool starts;                      /* `act` starts the server itself */
};

extern const struct scenario job_scenarios[];
extern const struct scenario push_scenarios[];
extern const struct scenario round_scenarios[];
extern const struct scenario peer_scenarios[];
extern const struct scenario shared_scenarios[];
extern const size_t n_job_scenarios, n_push_scenarios, n_round_scenarios, n_peer_scenarios;
extern const size_t n_shared_scenarios;
