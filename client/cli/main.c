/* gradfoldctl, the tool for servers: finds the command, reads its options and runs it.
 *
 * The tool uses the public library and the HTTP interface of the server, so it works from any
 * machine. It contains the library, so it runs without installation, and needs no Python. */
#include <limits.h>
#include <string.h>

#include "command.h"

struct command {
    const char *name;
    const char *summary;
    const char *operands; /* operands as the usage line shows them; "": none */
    const char *operand;  /* the name of the operand that is required; NULL: none */
    int operands_max;
    const char *about;
    const struct command_option *options;
    enum exit_status (*run)(const struct command_line *line);
};

#define RUN(name) .options = name##_options, .run = name##_command

static const struct command commands[] = {
    {"describe", "show the nodes, rules and rounds of a job", "JOB", "JOB", 1,
     "Shows the nodes and rules of a job and the state of its rounds.", RUN(describe)},
    {"close", "close a round without the missing workers", "JOB", "JOB", 1,
     "Closes a round with the pushes that it has, without waiting for the missing\n"
     "workers. The next round opens. A closed round stays as it is.",
     RUN(close)},
    {"delete", "delete jobs", "JOB...", "JOB", INT_MAX,
     "Deletes jobs and their sums. Workers that wait for the job get the error\n"
     "NOT_FOUND. If one job cannot be deleted, the others still are. For a job of\n"
     "`gradfold worker`, also removes the job's secret from this machine, and names\n"
     "the other members, which may still hold copies.",
     RUN(delete)},
    {"export", "write the checkpoint of an elastic job to a file", "JOB FILE", "JOB", 2,
     "Writes the newest checkpoint of an elastic job as a safetensors file, with its\n"
     "step in the metadata. With --subtree, the names in the file lack the prefix\n"
     "KEY, as from_pretrained() needs. The command import needs the whole state.\n"
     "FILE may be a URL, such as s3://bucket/model.safetensors.",
     RUN(export)},
    {"import", "begin an elastic job from an exported checkpoint", "JOB FILE", "JOB", 2,
     "Begins a new elastic job with the checkpoint in FILE, which the command export\n"
     "has written. Workers resume at the step of the checkpoint. The first worker\n"
     "sets the micro-batches and the settings. No job may have the name JOB yet.\n"
     "FILE may be a URL.",
     RUN(import)},
    {"jobs", "list the jobs", "", NULL, 0, "Lists the names of all jobs, one on each line.",
     RUN(jobs)},
    {"ping", "test the connection to the server", "", NULL, 0,
     "Shows the version of the server, whether its jobs survive a restart, and how\n"
     "long a request takes.",
     RUN(ping)},
    {"status", "show the state of servers and jobs", "[JOB]", NULL, 1,
     "Shows the step, the loss, the live workers and any problem of each elastic job.\n"
     "For other jobs, shows which workers are missing, and with JOB all rounds.",
     RUN(status)},
    {"top", "show the state continuously, with rates", "", NULL, 0,
     "Shows the state of the server and its jobs with GB/s and rounds per second,\n"
     "until you press q or Ctrl-C. In a pipe, prints one state and exits.",
     RUN(top)},
    {"dashboard", "show the dashboard of all servers in a browser", "", NULL, 0,
     "Shows the dashboard of gradfoldd for all servers together, until you press Ctrl-C.\n"
     "Open the address that it prints in a browser on this machine. The address has a\n"
     "new secret each time. The servers can be on other machines: the command asks\n"
     "them with GRADFOLD_TOKEN, so the browser needs no token.",
     RUN(dashboard)},
    {"token", "make, show and revoke the tokens that clients need",
     "new | show | revoke ID... | init DIR", "new", INT_MAX,
     "Makes a token for clients on other machines, shows what a token allows, or\n"
     "revokes tokens and all tokens that were made from them. A program uses the token\n"
     "in GRADFOLD_TOKEN. init makes the secrets of a server before it starts.",
     RUN(token)},
};

enum {
    COMMAND_COUNT = sizeof commands / sizeof *commands
};

/* -- Help -- */

static void print_all_help(void)
{
    printf("Usage: gradfoldctl COMMAND [OPTION]... [ARGUMENT]...\n"
           "Controls gradfoldd, which sums the gradients of distributed training.\n\n"
           "Commands:\n");
    for (int i = 0; i < COMMAND_COUNT; i++)
        printf("  %-12s %s\n", commands[i].name, commands[i].summary);
    printf("  %-12s show the options of a command: gradfoldctl help COMMAND\n", "help");
    printf("\nOptions:\n  -h, --help     print this help and exit\n"
           "      --version  print the version and exit\n\nExit status:\n");
#define X(name, number, text) printf("  %-4d %s\n", number, text);
    EXIT_STATUSES(X)
#undef X
}

/* Without arguments: the most used commands. */
static void print_first_steps(void)
{
    fputs("gradfoldctl controls gradfoldd, which sums the gradients of distributed training.\n\n"
          "  gradfoldctl status          show which workers the jobs wait for\n"
          "  gradfoldctl dashboard       show the jobs of a server in a browser\n"
          "  gradfoldctl token new       make a token for workers on other machines\n"
          "  gradfoldctl close digits    stop waiting for missing workers\n"
          "  gradfoldctl delete digits   delete a job\n\n"
          "`gradfoldctl help` lists all commands, `gradfoldctl help status` the options of one.\n",
          stdout);
}

static void print_command_help(const struct command *command)
{
    printf("Usage: gradfoldctl %s [OPTION]...%s%s\n%s\n\nOptions:\n", command->name,
           command->operands[0] == '\0' ? "" : " ", command->operands, command->about);
    command_line_help(stdout, command->options);
}

/* -- Running -- */

static const struct command *find_command(const char *name)
{
    const char *meant = NULL;
    for (int i = 0; i < COMMAND_COUNT; i++) {
        if (strcmp(commands[i].name, name) == 0)
            return &commands[i];
        if (meant == NULL && text_resembles(name, commands[i].name))
            meant = commands[i].name;
    }
    if (meant != NULL)
        print_failure(STATUS_USAGE, "unknown command '%s'; did you mean '%s'?", name, meant);
    else
        print_failure(STATUS_USAGE, "unknown command '%s'; `gradfoldctl help` lists the commands",
                      name);
    return NULL;
}

static enum exit_status read_and_run(const struct command *command, int argc, char **argv)
{
    struct command_line line;
    enum exit_status status = STATUS_DONE;
    print_errors_of(command->name);
    enum command_line_outcome outcome = command_line_read(&line, command->options, argc, argv);
    if (outcome == COMMAND_LINE_READ && line.n_operands > command->operands_max)
        outcome = command_line_unexpected(&line, command->operands_max);
    if (outcome == COMMAND_LINE_PRINT)
        print_command_help(command);
    else if (outcome == COMMAND_LINE_WRONG)
        status = print_failure(STATUS_USAGE, "%s", line.error);
    else if (command->operand != NULL && line.n_operands == 0)
        status = print_failure(STATUS_USAGE, "%s is missing: gradfoldctl %s %s", command->operand,
                               command->name, command->operands);
    else
        status = command->run(&line);
    command_line_free(&line);
    return status;
}

int main(int argc, char **argv)
{
    const char *name = argc > 1 ? argv[1] : NULL;
    const struct command *command = NULL;
    enum exit_status status = STATUS_DONE;
    const bool help = name != NULL && (strcmp(name, "help") == 0 || strcmp(name, "--help") == 0 ||
                                       strcmp(name, "-h") == 0);
    if (name == NULL)
        print_first_steps();
    else if (help && argc == 2)
        print_all_help();
    else if (strcmp(name, "--version") == 0)
        printf("gradfoldctl %s\n", gf_version());
    else if ((command = find_command(help ? argv[2] : name)) == NULL)
        status = STATUS_USAGE;
    else if (help)
        print_command_help(command);
    else
        status = read_and_run(command, argc - 2, argv + 2);
    return (int)print_finish(status);
}
