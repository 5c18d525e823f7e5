/* gradfold run and gradfold check: each reads its options, and continues as the Python of the
 * active environment. The commands themselves are in client/python/gradfold/run. */
#include <errno.h>
#include <libgen.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "command.h"

enum {
    MACHINES_MAX = 4096
};

static const char *const wire_words[] = {"none", "bf16", "int8", "int4", NULL};

const struct command_option run_options[] = {
    {.name = "server",
     .letter = 's',
     .value = "ADDRESS",
     .kind = OPTION_TEXT,
     .variable = "GRADFOLD_SERVER",
     .help = "address of the server: HOST[:PORT]; without it, this machine trains\n"
             "alone, with a private server"},
    {.name = "job",
     .letter = 'j',
     .value = "NAME",
     .kind = OPTION_TEXT,
     .variable = "GRADFOLD_JOB",
     .help = "name of the training, the same on all machines; one machine makes a\n"
             "name from the command and its folder"},
    {.name = "nnodes",
     .letter = 'n',
     .value = "N",
     .kind = OPTION_TEXT,
     .default_text = "1",
     .help = "number of machines; MIN:MAX lets the training go on with fewer"},
    {.name = "nproc-per-node",
     .letter = 'p',
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = 1024,
     .help = "number of processes on this machine\n"
             "[default: one for each GPU, or one without a GPU]"},
    {.name = "compression",
     .value = "TYPE",
     .kind = OPTION_WORD,
     .words = wire_words,
     .variable = "GRADFOLD_COMPRESSION",
     .help = "how DDP's gradients travel to the servers and back: exact, or rounded\n"
             "to bf16, int8 or int4; the same on all machines\n"
             "[default: exact, or int4 with --sync-every]"},
    {.name = "sync-every",
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = 1000000,
     .variable = "GRADFOLD_SYNC_EVERY",
     .help = "train with DiLoCo: machines synchronize their weights every N steps,\n"
             "not their gradients in every step"},
    {.name = "outer-momentum",
     .value = "X",
     .kind = OPTION_TEXT,
     .variable = "GRADFOLD_OUTER_MOMENTUM",
     .help = "with --sync-every, the momentum of the outer optimizer\n"
             "[default: 1 - 1/sqrt(machines), after a warm-up]"},
    {.name = "listen",
     .value = "ADDRESS",
     .kind = OPTION_TEXT,
     .help = "HOST, HOST:PORT or :PORT where the other machines reach the server that\n"
             "this machine starts; off: no machine sums a share of the gradients\n"
             "[default: the address that reaches --server, and a free port]"},
    {.name = "fresh", .kind = OPTION_SWITCH, .help = "delete the job's state, and begin anew"},
    {.name = "module",
     .letter = 'm',
     .kind = OPTION_SWITCH,
     .help = "PROGRAM is the name of a module, as for python -m"},
    {.name = "grace",
     .value = "TIME",
     .kind = OPTION_TIME,
     .default_number = 30000,
     .min = 1,
     .max = 86400000,
     .help = "with MIN:MAX, how long to wait for a missing machine"},
    {.name = "timeout",
     .letter = 't',
     .value = "TIME",
     .kind = OPTION_TIME,
     .default_number = 30000,
     .variable = "GRADFOLD_TIMEOUT",
     .min = 1,
     .max = 86400000,
     .help = "how long to wait for the server at the beginning"},
    OPTION_HELP,
};

const struct command_option check_options[] = {
    {.name = "nproc-per-node",
     .letter = 'p',
     .value = "N",
     .kind = OPTION_COUNT,
     .default_number = 2,
     .min = 2,
     .max = 64,
     .help = "number of processes; they share GPUs if there are too few"},
    {.name = "timeout",
     .letter = 't',
     .value = "TIME",
     .kind = OPTION_TIME,
     .default_number = 300000,
     .min = 1,
     .max = 86400000,
     .help = "time after which the check fails"},
    OPTION_HELP,
};

/* The program that calls main() of a module. Files in the current folder must not replace modules
 * of the launcher, so "" leaves sys.path. */
#define PYTHON_TEXT(command, module)                                                         \
    "import sys\n"                                                                           \
    "sys.path[:] = filter(None, sys.path)\n"                                                 \
    "try: from gradfold._launcher." module " import main\n"                                        \
    "except ImportError as error: sys.exit(\n"                                               \
    "    'gradfold " command ": cannot load the package gradfold in '\n"                     \
    "    f\"'{sys.executable}': {error}. \"\n"                                               \
    "    'Activate the environment of your program, and install gradfold there with pip')\n" \
    "sys.exit(main())"

/* Reads "N" or "MIN:MAX". */
static bool read_machines(const char *text, uint64_t *least, uint64_t *most)
{
    char first[32];
    const size_t n = strcspn(text, ":");
    snprintf(first, sizeof first, "%.*s", (int)n, text);
    return text_to_number(OPTION_COUNT, first, least) &&
           text_to_number(OPTION_COUNT, text[n] == ':' ? text + n + 1 : text, most) &&
           *least >= 1 && *least <= *most && *most <= MACHINES_MAX;
}

/* Returns the Python of the activated virtual environment, else of the one that contains this
 * program, else the first one in PATH. */
static const char *find_python(char path[static PATH_MAX])
{
    char self[PATH_MAX] = "";
    const char *active = getenv("VIRTUAL_ENV");
    if (active != NULL && active[0] != '\0') {
        snprintf(path, PATH_MAX, "%s/bin/python3", active);
        return path;
    }
    if (readlink("/proc/self/exe", self, sizeof self - 1) > 0) {
        const char *folder = dirname(self);
        snprintf(path, PATH_MAX, "%s/../pyvenv.cfg", folder);
        if (access(path, F_OK) == 0) {
            snprintf(path, PATH_MAX, "%s/python3", folder);
            return path;
        }
    }
    return "python3";
}

/* Returns the fields of the class Options in _main.py as JSON, or NULL. The caller frees it. */
static char *options_as_json(const struct command_line *line, uint64_t least, uint64_t most)
{
    json_t *options =
        json_pack("{ss? ss? sI sI sI sb sb sI sI ss? ss? sI ss?}", "server",
                  command_line_text(line, "server"), "job", command_line_text(line, "job"), "least",
                  (json_int_t)least, "most", (json_int_t)most, "processes",
                  (json_int_t)command_line_number(line, "nproc-per-node"), "fresh",
                  command_line_on(line, "fresh"), "module", command_line_on(line, "module"),
                  "grace_ms", (json_int_t)command_line_number(line, "grace"), "timeout_ms",
                  (json_int_t)command_line_number(line, "timeout"), "wire",
                  command_line_text(line, "compression"), "listen", command_line_text(line, "listen"),
                  "sync_every", (json_int_t)command_line_number(line, "sync-every"),
                  "outer_momentum", command_line_text(line, "outer-momentum"));
    char *text = json_dumps(options, JSON_COMPACT | JSON_ENSURE_ASCII);
    json_decref(options);
    return text;
}

static enum exit_status become_python(const struct command_line *line, const char *text,
                                      const char *options)
{
    char path[PATH_MAX];
    const char *first[] = {find_python(path), "-c", text, options};
    const size_t operand_bytes = (size_t)line->n_operands * sizeof *line->operands;
    char **arguments = calloc(1, sizeof first + operand_bytes + sizeof *arguments);
    if (arguments == NULL)
        return print_no_memory();
    memcpy(arguments, first, sizeof first);
    if (operand_bytes > 0)
        memcpy(arguments + sizeof first / sizeof *first, line->operands, operand_bytes);
    execvp(arguments[0], arguments);
    print_failure(STATUS_FAILED, "cannot start '%s': %s", first[0], strerror(errno));
    print_hint("activate the Python environment of your program");
    free(arguments);
    return STATUS_FAILED;
}

enum exit_status run_command(const struct command_line *line)
{
    uint64_t least, most;
    if (!read_machines(command_line_text(line, "nnodes"), &least, &most))
        return print_failure(STATUS_USAGE, "--nnodes needs a number such as 3, or a range such "
                                           "as 2:4");
    char *options = options_as_json(line, least, most);
    if (options == NULL)
        return print_failure(STATUS_USAGE, "--server, --job and --listen must be texts in UTF-8");
    const enum exit_status status = become_python(line, PYTHON_TEXT("run", "cli"), options);
    free(options);
    return status;
}

enum exit_status check_command(const struct command_line *line)
{
    char self[PATH_MAX] = "";
    if (readlink("/proc/self/exe", self, sizeof self - 1) < 0)
        return print_failure(STATUS_FAILED, "cannot read '/proc/self/exe': %s", strerror(errno));
    json_t *fields = json_pack("{ss sI sI}", "tool", self, "processes",
                               (json_int_t)command_line_number(line, "nproc-per-node"), "timeout_ms",
                               (json_int_t)command_line_number(line, "timeout"));
    char *options = json_dumps(fields, JSON_COMPACT | JSON_ENSURE_ASCII);
    json_decref(fields);
    if (options == NULL)
        return print_failure(STATUS_FAILED, "cannot use the path '%s': it is not in UTF-8", self);
    const enum exit_status status = become_python(line, PYTHON_TEXT("check", "selftest"), options);
    free(options);
    return status;
}
