/* The members of a job: the machines that run a server for it. The server of a member lists all of
 * them in /v1/jobs. Only the coordinator has the job's progress, and any member's server can be the
 * coordinator. So a command asks the servers of all members that are present and reached. */
#pragma once

#include "http_client.h"

/* Updates which members `http` asks, and returns the list of all members.
 *
 * answers: of /v1/jobs, for each index of `http`; NULL: none. The lists of the user's servers are
 * used. If they have none, because their machine is lost, the lists of the members are used. */
json_t *member_list_follow(struct http_clients *http, json_t *const answers[static SERVERS_MAX]);

/* Adds "error" to the members whose server has not answered its last request. */
void member_list_note_errors(json_t *members, const struct http_clients *http);

/* Prints a table, unless the list is empty. */
void member_list_print(FILE *out, const json_t *members);
