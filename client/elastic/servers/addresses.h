/* Turns the user's list of addresses into servers. A DNS name stands for all of its addresses,
 * and is looked up periodically, so that workers can follow servers that are replaced one by
 * one.
 *
 * A member's server also reports the addresses of the other members. The list keeps these
 * *learned* addresses even if that server fails. A worker does not wait for them, because most
 * are dead in a long job. */
#pragma once

#include "elastic/servers/server_list.h"

/* Sets job.client and job.servers, and waits for the first lookups. Call addresses_close() in any
 * case. */
bool addresses_open(struct loop_job *job);

/* Closes all connections. The worker's own operations must be freed before. */
void addresses_close(struct loop_job *job);

/* Takes the results of finished lookups, and starts those that are due. Does not wait. */
bool addresses_refresh(struct loop_job *job);

/* Adds the address of a member, unless the list has its server. Ignores an invalid address. */
void addresses_learn(struct loop_job *job, const Gradfold__V1__Member *member);
