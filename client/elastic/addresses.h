/* Turns the user's list into servers. A DNS name stands for all its addresses, and is looked up
 * again periodically. So workers follow servers that are replaced one by one.
 *
 * The server of a member also tells the addresses of the other members. They are *learned*: the
 * list keeps them after their source is gone, and nobody waits for one that does not answer. */
#pragma once

#include "elastic/server_list.h"

/* Sets job.client and job.servers, and waits for the first lookups. Call addresses_close() in any
 * case. */
bool addresses_open(struct loop_job *job);

/* Closes all connections. The worker's own operations must be freed before. */
void addresses_close(struct loop_job *job);

/* Takes the results of finished lookups, and starts those that are due. Does not wait. */
bool addresses_refresh(struct loop_job *job);

/* Adds the address of a member, unless the list has its server. Ignores an invalid address. */
void addresses_learn(struct loop_job *job, const Gradfold__V1__Member *member);
