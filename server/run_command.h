/* gradfoldd --run COMMAND: a throwaway server for one command, such as a test.
 *
 * The process that the user has started becomes the command, by exec(). So signals, the terminal
 * and the exit status need no forwarding, and are the same as without gradfoldd.
 *
 *   1. The process removes the variables with which the user has configured real servers and
 *      clients. main.c then reads the options, and makes a folder in /tmp for the server's files.
 *   2. The process starts a keeper, which starts the server. Neither is a child of the command, or
 *      in its session, so the command can still use the server while it handles Ctrl-C.
 *   3. When the server is ready, the process puts the server's address and process id into its
 *      environment, and executes the command.
 *   4. When the command has ended, the keeper stops the server and deletes the folder. The server
 *      cannot do that by itself, because the test may have paused or killed it.
 *
 * What can go wrong:
 *   2  the server cannot start: the command is not run, and the exit status is the server's
 *   4  the server dies: the command continues, and the keeper reports the death at the end
 *   4  the server does not stop in time: the keeper kills it
 *   4  the keeper is killed: the kernel sends SIGTERM to the server, which deletes the folder */
#pragma once

#include "options/options.h"

/* Step 1. */
void run_command_hide_variables(void);

/* Steps 2 to 4. Returns an exit status in the server's process, which has called serve(), and in
 * the keeper's. It returns in the caller's process only if the command cannot be run. The caller
 * then deletes the folder. */
int run_command(struct server_options *options, int (*serve)(struct server_options *));

/* The server calls this when it has written its port file. */
void run_command_report_ready(void);
