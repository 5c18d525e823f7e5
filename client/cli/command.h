/* The commands of gradfoldctl: each is a row of the table in main.c, a table of options and a
 * function.
 *
 * To add a command, add a row in main.c and below, and a file or function. The manual page, the
 * reference and the completion of bash are made from the help. */
#pragma once

#include "access/token.h"
#include "base/command_line.h"
#include "output.h"
#include "running_servers.h"

#define COMMANDS(X) \
    X(describe)     \
    X(close)        \
    X(delete)       \
    X(export)       \
    X(import)       \
    X(jobs)         \
    X(ping)         \
    X(status)       \
    X(top)          \
    X(dashboard)    \
    X(token)

#define X(name)                                          \
    extern const struct command_option name##_options[]; \
    enum exit_status name##_command(const struct command_line *line);
COMMANDS(X)
#undef X

/* Connects a command whose first operand is a job: to --server, or else to the server that
 * `gradfold worker` runs for the job. Prints its error. On STATUS_DONE the caller closes *client. */
enum exit_status command_connect(const struct command_line *line, gf_client **client);

/* Is the job an elastic one? */
bool has_checkpoint_part(gf_client *client, const gf_job *job);

/* Rows that several commands have. */
#define OPTION_SERVER                                                                \
    {                                                                                \
        .name = "server", .letter = 's', .value = "ADDRESS", .kind = OPTION_TEXT,    \
        .default_text = "127.0.0.1:7433", .variable = "GRADFOLD_SERVER",             \
        .help = "address of the server, as HOST[:PORT] or unix:/PATH. For several\n" \
                "servers, give a list such as A,B or node{0..3}:7433"                \
    }
#define OPTION_TIMEOUT_OF(ms)                                                              \
    {                                                                                      \
        .name = "timeout", .letter = 't', .value = "TIME", .kind = OPTION_TIME,            \
        .default_number = (ms), .variable = "GRADFOLD_TIMEOUT", .min = 1, .max = 86400000, \
        .help = "time limit of a request, such as 500ms, 10s or 5m"                        \
    }
#define OPTION_TIMEOUT OPTION_TIMEOUT_OF(60000)
#define OPTION_JSON                                                                              \
    {                                                                                            \
        .name = "json", .letter = 'j', .kind = OPTION_SWITCH, .help = "print the result as JSON" \
    }
#define OPTION_QUIET                                                                              \
    {                                                                                             \
        .name = "quiet", .letter = 'q', .kind = OPTION_SWITCH, .help = "print nothing but errors" \
    }
/* The last rows of each table. */
#define OPTION_HELP                                                                            \
    {.name = "help", .letter = 'h', .kind = OPTION_PRINT, .help = "print this help and exit"}, \
    {                                                                                          \
        .name = NULL                                                                           \
    }

/* Reads the root token of a server that `gradfold worker` runs. server NULL: that of the other
 * servers of this user, or else of the service. Returns false if there is none, or if the
 * environment names a token. Use it after a server has refused a request. The token pins the key of
 * its own server, so it is never sent to any other server. */
bool own_token_read(const struct running_server *server, char text[static TOKEN_TEXT_MAX]);
