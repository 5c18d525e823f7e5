/* gradfoldctl, the tool for servers: finds the command, reads its options and runs it.
 *
 * The tool uses the public library and the HTTP interface of the server, so it works from any
 * machine. It contains the library, so it runs without installation, and needs no Python. */
#include <limits.h>
#include <string.h>
#include <sys/param.h>

#include "base/settings.h"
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
    const char *path_operand; /* the name of the second operand, if that is a path */
};

#define RUN(name) .options = name##_options, .run = name##_command

static const struct command commands[] = {
    {"describe", "show the tensors, settings and rounds of a job", "JOB", "JOB", 1,
     "Shows the tensors (nodes) of a job, its settings, and the state of its rounds.",
     RUN(describe)},
    {"close", "close a round without the missing workers", "JOB", "JOB", 1,
     "Closes a round with the pushes that have arrived so far, without waiting for the\n"
     "missing workers, and opens the next round. Closing a round that is already\n"
     "closed has no effect. A round without pushes is refused, because its empty sums\n"
     "would replace a retained round, unless the job holds weights. Of a job with\n"
     "parts, it closes the lowest open round in all parts. It fails if the round of a\n"
     "spread job is lost, because only some pieces of a push have arrived.",
     RUN(close)},
    {"delete", "delete jobs", "JOB...", "JOB", INT_MAX,
     "Deletes jobs with their sums and weights. Workers that wait for a deleted job\n"
     "get NOT_FOUND. If one job cannot be deleted, the command still deletes the\n"
     "others. For a job of `gradfold worker`, it also removes the job's secret from\n"
     "this machine, and lists the other members, which may still store copies.",
     RUN(delete)},
    {"export", "write the weights, checkpoint or sums of a job to a file", "JOB FILE", "JOB", 2,
     "Writes a job to a safetensors file: the newest checkpoint of an elastic job, and\n"
     "the held weights or else the newest sums of any other job. The metadata has the\n"
     "step, the version or the round. FILE may be a URL, such as\n"
     "s3://bucket/model.safetensors. --weights-only, or --subtree KEY for an elastic\n"
     "job, writes a file for load_state_dict(), which cannot be imported.",
     RUN(export), .path_operand = "FILE"},
    {"import", "create a job from exported weights or a checkpoint", "JOB FILE", "JOB", 2,
     "Creates a new job from a file that `gradfoldctl export` has written. FILE may be\n"
     "a URL, and JOB must be a name that is not in use. Held weights keep their\n"
     "version, their optimizer's state, and all settings that no option changes.\n"
     "Elastic workers resume at the step of the checkpoint, and the first one\n"
     "determines the number of micro-batches and the other settings. An export of sums\n"
     "cannot be imported.",
     RUN(import), .path_operand = "FILE"},
    {"jobs", "list the jobs", "", NULL, 0, "Lists the names of all jobs, one per line.", RUN(jobs)},
    {"ping", "test the connection to the server", "", NULL, 0,
     "Shows the version of the server, whether its jobs survive a restart, and how\n"
     "long a request takes.",
     RUN(ping)},
    {"status", "show the state of servers and jobs", "[JOB]", NULL, 1,
     "Shows the step, the loss, the live workers and any problems of each elastic job.\n"
     "For push-and-pull jobs, it shows which workers have not pushed yet, and the\n"
     "version, size, optimizers and stored rows of held weights. If you name a JOB, it\n"
     "also lists its rounds and workers.",
     RUN(status)},
    {"top", "show the state continuously, with rates", "", NULL, 0,
     "Continuously shows the state of the server and its jobs, with GB/s and rounds\n"
     "per second, until you press q or Ctrl-C. If the output is not a terminal, it\n"
     "prints the state once and exits.",
     RUN(top)},
    {"dashboard", "show the dashboard of all servers in a browser", "", NULL, 0,
     "Serves one dashboard for all servers until you press Ctrl-C. Open the printed\n"
     "address, which contains a new secret each time, in a browser on this machine.\n"
     "The servers can be on other machines. The command authenticates to them with\n"
     "GRADFOLD_TOKEN, so the browser needs no token.",
     RUN(dashboard)},
    {"token", "create, show and revoke access tokens", "new | show | revoke ID... | init DIR",
     "new", INT_MAX,
     "Manages access tokens. A program uses the token in GRADFOLD_TOKEN.\n"
     "  new     creates a token for clients on other machines\n"
     "  show    shows what a token allows\n"
     "  revoke  revokes tokens, and all tokens that were derived from them\n"
     "  init    creates a server's key and root token in DIR before it first starts",
     RUN(token), .path_operand = "argument"},
};

enum {
    COMMAND_COUNT = sizeof commands / sizeof *commands
};

/* -- Help -- */

static void print_all_help(void)
{
    printf("Usage: gradfoldctl COMMAND [OPTION]... [ARGUMENT]...\n"
           "Inspects and manages the jobs and tokens of the gradfold server, gradfoldd.\n\n"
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
    struct error error;
    enum exit_status status = STATUS_DONE;
    print_errors_of(command->name);
    enum command_line_outcome outcome = command_line_read(&line, command->options, argc, argv);
    if (outcome == COMMAND_LINE_READ && line.n_operands > command->operands_max)
        outcome = command_line_unexpected(&line, command->operands_max);
    if (outcome == COMMAND_LINE_READ && command->path_operand != NULL && line.n_operands > 1)
        outcome = command_line_check_path(&line, 1, command->path_operand);
    if (outcome == COMMAND_LINE_PRINT)
        print_command_help(command);
    else if (outcome == COMMAND_LINE_WRONG)
        status = print_failure(STATUS_USAGE, "%s", line.error);
    else if (command->operand != NULL && line.n_operands == 0)
        status = print_failure(STATUS_USAGE, "%s is missing: gradfoldctl %s %s", command->operand,
                               command->name, command->operands);
    else if (settings_check(SETTINGS_OF_CLIENT, &error) != CODE_OK ||
             settings_check(SETTINGS_OF_TOOL, &error) != CODE_OK)
        status = print_failure(STATUS_USAGE, "%s", error.message);
    else
        status = command->run(&line);
    command_line_free(&line);
    return status;
}

/* Options may precede the command, and only the command tells which of them take a value. Returns
 * the index of the command, or of the word that stands in its place. argc: there is none. */
static int command_position(int argc, char **argv)
{
    int found = 0, last = 1;
    for (int i = 0; i < COMMAND_COUNT; i++) {
        const int at = 1 + command_line_first_operand(commands[i].options, argc - 1, argv + 1);
        if (at < argc && strcmp(argv[at], commands[i].name) == 0)
            found = MAX(found, at); /* an earlier match is the value of an option */
        last = MAX(last, at);
    }
    return found > 0 ? found : last;
}

static bool is_help(const char *word)
{
    return strcmp(word, "help") == 0 || strcmp(word, "--help") == 0 || strcmp(word, "-h") == 0;
}

static enum exit_status run_command(int argc, char **argv)
{
    const int at = command_position(argc, argv);
    const bool help = at < argc && is_help(argv[at]);
    if (at + help == argc && is_help(argv[argc - 1])) {
        print_all_help();
        return STATUS_DONE;
    }
    if (at == argc)
        return print_failure(STATUS_USAGE,
                             "the command is missing; `gradfoldctl help` lists the commands");
    const struct command *command = find_command(argv[at + help]);
    if (command == NULL && at > 1 && argv[at - 1][0] == '-')
        print_hint("if that is the value of %.40s, check the option's spelling", argv[at - 1]);
    if (command == NULL)
        return STATUS_USAGE;
    if (help) {
        print_command_help(command);
        return STATUS_DONE;
    }
    memmove((void *)(argv + 2), (void *)(argv + 1), (size_t)(at - 1) * sizeof *argv);
    return read_and_run(command, argc - 2, argv + 2);
}

int main(int argc, char **argv)
{
    enum exit_status status = STATUS_DONE;
    if (argc < 2)
        print_first_steps();
    else if (strcmp(argv[1], "--version") == 0)
        printf("gradfoldctl %s\n", gf_version());
    else
        status = run_command(argc, argv);
    return (int)print_finish(status);
}
