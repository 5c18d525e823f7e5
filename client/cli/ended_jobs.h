/* Jobs of `gradfold worker` whose command has ended, and whose server has therefore stopped.
 *
 * Such a job is still in its directory. So gradfoldctl starts a gradfoldd there, which only this
 * machine can reach, and stops it at its own exit. From then on, running_servers_find() lists that
 * server. It holds the directory's lock, so a `gradfold worker` that starts meanwhile waits. */
#pragma once

#include "output.h"
#include "running_servers.h"

/* True if a reboot has erased the server's directory, which happens if that was in $TMPDIR. */
bool ended_job_is_erased(const struct job_directory *directory);

/* Prints its error. */
enum exit_status ended_job_start_server(const struct job_directory *directory);

/* Tells the user on standard error that the job's state is not a live one. */
void ended_job_print_note(const struct job_directory *directory);

/* Removes the job's secret, its key and its list of members, so that the next training of that name
 * gets a new secret. Names the members that may still hold copies, unless is_quiet. */
enum exit_status job_directory_forget(const struct job_directory *directory, bool is_quiet);

/* Fails if a later gradfold has written the secret or the members, which must then stay. */
enum exit_status job_directory_check_formats(const struct job_directory *directory);
