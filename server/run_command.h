/* gradfoldd --run COMMAND: a throwaway server for one command, such as a test. The process that
 * the user has started becomes the supervisor of two children.
 *
 *   1. The supervisor removes the variables with which the user has configured real servers and
 *      clients. main.c then reads the options, and makes a folder in /tmp for the server's files.
 *   2. The supervisor forks the server, and waits until it is ready. The server has its own session,
 *      so that the command can still use it while it handles Ctrl-C.
 *   3. The supervisor forks the command, with the server's addresses in its environment. Signal
 *      mask, limits, standard input and terminal are as if the command had been started directly.
 *   4. The supervisor passes signals on until the command ends. Then it stops the server.
 *
 * What can go wrong:
 *   2  the server cannot start: the command is not run, and the exit status is the server's
 *   4  the server dies: the command continues, and the supervisor reports the death at the end
 *   4  the supervisor is killed: the kernel kills the command, and sends SIGTERM to the server */
#pragma once

#include "options/options.h"

/* Step 1. */
void run_command_hide_variables(void);

/* Steps 2 to 4. Returns an exit status in two processes: first in the server's, which has called
 * serve(), and then in the supervisor. */
int run_command(struct server_options *options, int (*serve)(struct server_options *));

/* The server calls this when it has written its port file. */
void run_command_report_ready(void);
