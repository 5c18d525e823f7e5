#include "options/options.h"

#include <sched.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "base/host_memory.h"
#include "core/limits.h"
#include "proto/transport.h"

#define FREE_PORT "127.0.0.1:0"

static const char *const level_words[] = {"error", "warn", "info", "debug", NULL};
static const char *const format_words[] = {"text", "json", NULL};
static const char *const local_words[] = {"open", "token", "own", NULL};
static const char *const kernel_words[] = {"auto", "scalar", "avx2", "avx512", NULL};

const struct command_option options_table[] = {
    {.name = "listen",
     .value = "ADDR:PORT",
     .kind = OPTION_TEXT,
     .can_be_off = true,
     .help = "accept workers on this address. For up to 16 addresses, repeat the\n"
             "option or separate them by commas. 'off' accepts workers only on --unix.\n"
             "Port 0 chooses a free port. If the first address has port 0, the server\n"
             "is a throwaway server for tests: --admin then also defaults to a free\n"
             "port, and --state-dir defaults to off",
     .default_text = "127.0.0.1:7433",
     .variable = "GRADFOLDD_LISTEN"},
    {.name = "admin",
     .value = "ADDR:PORT",
     .kind = OPTION_TEXT,
     .can_be_off = true,
     .help = "an extra address for Prometheus and browsers, which serves the\n"
             "dashboard, /healthz, /readyz, /metrics and /v1/jobs over HTTP. 'off'\n"
             "opens no extra address. The addresses of --listen serve these pages, too",
     .default_text = "127.0.0.1:7434",
     .variable = "GRADFOLDD_ADMIN"},
    {.name = "admin-key",
     .value = "KEY",
     .kind = OPTION_TEXT,
     .is_secret = true,
     .help = "on the address of --admin, answer only requests whose path starts with\n"
             "/KEY. Such requests need neither HTTPS nor a token. Prefer the\n"
             "environment variable, because other users can read a command line",
     .variable = "GRADFOLDD_ADMIN_KEY"},
    {.name = "unix",
     .value = "PATH",
     .kind = OPTION_PATH,
     .can_be_off = true,
     .help = "also accept workers on this Unix socket, which lets workers on this\n"
             "machine share memory with the server instead of sending tensors. 'off'\n"
             "disables the socket\n"
             "[default: a socket in a new private directory under /tmp]",
     .variable = "GRADFOLDD_UNIX"},
    {.name = "unix-mode",
     .value = "MODE",
     .kind = OPTION_TEXT,
     .help = "octal file mode of the Unix socket, which decides who may connect. For\n"
             "users outside its group, see --local",
     .default_text = "660",
     .variable = "GRADFOLDD_UNIX_MODE"},
    {.name = "port-file",
     .value = "PATH",
     .kind = OPTION_PATH,
     .help = "write the server's addresses to this file as soon as workers can connect",
     .variable = "GRADFOLDD_PORT_FILE"},
    {.name = "insecure",
     .kind = OPTION_SWITCH,
     .help = "disable TLS and tokens, so that anyone who can reach an address can use\n"
             "the server. Use this only on an encrypted private network",
     .default_text = "off",
     .variable = "GRADFOLDD_INSECURE"},
    {.name = "local",
     .value = "RULE",
     .kind = OPTION_WORD,
     .words = local_words,
     .help = "who on this machine gets in without a token. 'own': the server's user,\n"
             "root, and the group of --unix. 'open': all users. 'token': nobody; use\n"
             "that behind a proxy. If other machines can reach the server or it has\n"
             "--tls-cert, everybody needs a token on the addresses of --listen",
     .default_text = "own",
     .variable = "GRADFOLDD_LOCAL"},
    {.name = "identity",
     .value = "DIR",
     .kind = OPTION_PATH,
     .help = "directory that stores the server's key and root token. The server\n"
             "creates them when it first starts\n"
             "[default: $STATE_DIRECTORY or ~/.local/state/gradfold]",
     .variable = "GRADFOLDD_IDENTITY"},
    {.name = "tls-cert",
     .value = "FILE",
     .kind = OPTION_PATH,
     .help = "use the certificate chain in this PEM file instead of the server's own\n"
             "certificate. The server reloads the file when it changes",
     .variable = "GRADFOLDD_TLS_CERT"},
    {.name = "tls-key",
     .value = "FILE",
     .kind = OPTION_PATH,
     .help = "file with the private key for --tls-cert\n"
             "[default: the file of --tls-cert]",
     .variable = "GRADFOLDD_TLS_KEY"},
    {.name = "tls-client-ca",
     .value = "FILE",
     .kind = OPTION_PATH,
     .help = "accept client certificates instead of tokens, if they were issued by a\n"
             "certificate authority in this file",
     .variable = "GRADFOLDD_TLS_CLIENT_CA"},
    {.name = "memory",
     .value = "BYTES",
     .kind = OPTION_BYTES,
     .min = MEMORY_BYTES_MIN,
     .max = MEMORY_BYTES_MAX,
     .help = "memory limit of the server, such as 8GiB. Jobs can reserve 15/16 of it,\n"
             "and the server refuses a job that does not fit\n"
             "[default: 90 % of the memory of the machine or container]",
     .variable = "GRADFOLDD_MEMORY"},
    {.name = "job-timeout",
     .value = "TIME",
     .kind = OPTION_TIME,
     .min = IDLE_MS_MIN,
     .max = JOB_TIMEOUT_MS_MAX,
     .help = "after a job has had no workers for this long, other jobs may use the\n"
             "memory that it has reserved but does not occupy",
     .default_number = DEFAULT_JOB_TIMEOUT_MS,
     .variable = "GRADFOLDD_JOB_TIMEOUT"},
    {.name = "state-dir",
     .value = "PATH",
     .kind = OPTION_PATH,
     .can_be_off = true,
     .help = "store jobs, pushes and sums in this directory, so that they survive a\n"
             "restart of the server and a loss of power. With 'off', jobs are lost\n"
             "when the server stops\n"
             "[default: a subdirectory of --identity]",
     .variable = "GRADFOLDD_STATE_DIR"},
    {.name = "state-is-local",
     .kind = OPTION_SWITCH,
     .help = "accept a state directory that looks like a network file system, such as\n"
             "a local volume under gVisor. No other machine may use it",
     .default_text = "off",
     .variable = "GRADFOLDD_STATE_IS_LOCAL"},
    {.name = "max-body-bytes",
     .value = "BYTES",
     .kind = OPTION_BYTES,
     .min = 1,
     .max = MEMORY_BYTES_MAX,
     .help = "maximum size of one push",
     .default_number = DEFAULT_MAX_BODY_BYTES,
     .variable = "GRADFOLDD_MAX_BODY_BYTES"},
    {.name = "max-connections",
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = MAX_CONNECTIONS_MAX,
     .help = "maximum number of simultaneous worker connections",
     .default_number = DEFAULT_MAX_CONNECTIONS,
     .variable = "GRADFOLDD_MAX_CONNECTIONS"},
    {.name = "idle-timeout",
     .value = "TIME",
     .kind = OPTION_TIME,
     .min = IDLE_MS_MIN,
     .max = IDLE_MS_MAX,
     .help = "close a connection when a request or a reply makes no progress for this\n"
             "time, such as 500ms, 60s or 5m",
     .default_number = DEFAULT_IDLE_MS,
     .variable = "GRADFOLDD_IDLE_TIMEOUT"},
    {.name = "idle-exit",
     .value = "TIME",
     .kind = OPTION_TIME,
     .min = IDLE_MS_MIN,
     .max = IDLE_MS_MAX,
     .help = "stop the server after no worker has used it for this long",
     .variable = "GRADFOLDD_IDLE_EXIT"},
    {.name = "min-rate",
     .value = "BYTES",
     .kind = OPTION_BYTES,
     .min = 0,
     .max = MEMORY_BYTES_MAX,
     .help = "close a connection if a request or a reply transfers fewer bytes per\n"
             "second than this, averaged over --idle-timeout. 0 disables the check",
     .default_number = DEFAULT_MIN_RATE,
     .variable = "GRADFOLDD_MIN_RATE"},
    {.name = "threads",
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = THREADS_MAX,
     .help = "number of threads that sum tensors [default: one per CPU]",
     .variable = "GRADFOLDD_THREADS"},
    {.name = "io-threads",
     .value = "N",
     .kind = OPTION_COUNT,
     .min = 1,
     .max = IO_THREADS_MAX,
     .help = "number of threads that serve connections\n"
             "[default: one per CPU, at most 4]",
     .variable = "GRADFOLDD_IO_THREADS"},
    {.name = "kernels",
     .value = "NAME",
     .kind = OPTION_WORD,
     .words = kernel_words,
     .help = "instruction set for summing tensors: auto, scalar, avx2 or avx512. All\n"
             "of them give the same sums",
     .default_text = "auto",
     .variable = "GRADFOLDD_KERNELS"},
    {.name = "log-level",
     .value = "LEVEL",
     .kind = OPTION_WORD,
     .words = level_words,
     .help = "lowest severity of the messages to log: error, warn, info or debug",
     .default_text = "info",
     .variable = "GRADFOLDD_LOG_LEVEL"},
    {.name = "log-format",
     .value = "FORMAT",
     .kind = OPTION_WORD,
     .words = format_words,
     .help = "format of log lines: text or json",
     .default_text = "text",
     .variable = "GRADFOLDD_LOG_FORMAT"},
    {.name = "run",
     .value = "COMMAND [ARGUMENT]...",
     .kind = OPTION_TEXT,
     .help = "start a throwaway server, and execute COMMAND with the server's address\n"
             "in GRADFOLD_SERVER and its process id in GRADFOLD_SERVER_PID. The server\n"
             "ends with the command. --run must be the last option. The server then\n"
             "ignores all GRADFOLDD_ variables, and defaults to free ports, no state\n"
             "directory and --log-level warn"},
    {.name = "help", .letter = 'h', .kind = OPTION_PRINT, .help = "print the options and exit"},
    {.name = "version", .kind = OPTION_PRINT, .help = "print the version and exit"},
    {.name = "member",
     .heading = "Internal options, which gradfold sets when it starts a server itself:",
     .kind = OPTION_SWITCH,
     .help = "do not coordinate any step until `gradfold worker --listen` has\n"
             "confirmed that this machine's state is current",
     .default_text = "off",
     .variable = "GRADFOLDD_MEMBER"},
    {.name = "no-sync",
     .kind = OPTION_SWITCH,
     .help = "for tests: acknowledge pushes before they are on the disk, so that a\n"
             "loss of power can lose them",
     .default_text = "off",
     .variable = "GRADFOLDD_NO_SYNC"},
    {.name = "private",
     .kind = OPTION_SWITCH,
     .help = "serve a single training run of the torch.distributed backend, with a new\n"
             "token, no state directory and no HTTP. The server stops when the ranks\n"
             "have exited",
     .default_text = "off",
     .variable = "GRADFOLDD_PRIVATE"},
    {.name = NULL},
};

void options_print_help(FILE *out)
{
    fputs("Usage: gradfoldd [OPTION]...\n"
          "Runs the gradfold server, which sums the gradients that training workers push.\n\n"
          "To run a test against a temporary server:\n"
          "  gradfoldd [OPTION]... --run COMMAND [ARGUMENT]...\n\n"
          "Options:\n",
          out);
    command_line_help(out, options_table);
    fputs("\nSIGTERM and SIGINT stop the server. Exit status: 0 after a normal stop, 1 after\n"
          "a failure, 2 for a wrong option or variable, 3 after an I/O error of the disk.\n",
          out);
}

/* -- Defaults that depend on the machine -- */

void machine_detect(struct machine *machine)
{
    cpu_set_t set;
    machine->memory_bytes = host_memory_read().limit_bytes;
    long cpus = sysconf(_SC_NPROCESSORS_ONLN);
    if (sched_getaffinity(0, sizeof set, &set) == 0) /* fails on machines with over 1024 CPUs */
        cpus = CPU_COUNT(&set);
    machine->cpus = cpus > 0 ? (unsigned)cpus : 1;
}

void options_divide_memory(struct server_options *o, uint64_t bytes)
{
    const uint64_t sixteenth = (bytes < MEMORY_BYTES_MIN ? MEMORY_BYTES_MIN : bytes) / 16;
    o->job_bytes = 15 * sixteenth;
    o->connection_bytes = sixteenth;
    o->shared_bytes = o->job_bytes; /* extra: the system charges whoever writes a page first */
}

/* The number that was given, else one for each CPU. */
static uint64_t thread_count(const struct command_line *line, const char *name, unsigned cpus,
                             unsigned max)
{
    uint64_t given = command_line_number(line, name);
    return given != 0 ? given : cpus < 1 ? 1 : cpus < max ? cpus : max;
}

/* -- Texts -- */

static const char address_expected[] =
    "expected a numeric address or localhost, and a port, such as 127.0.0.1:7433 or [::1]:0";

static bool copy_path(const struct command_line *line, const char *name, char *path, size_t room)
{
    const char *text = command_line_text(line, name);
    size_t n = text == NULL ? 0 : strlen(text);
    if (n >= room)
        return false;
    memcpy(path, text == NULL ? "" : text, n + 1);
    return true;
}

static bool read_mode(const char *text, unsigned *mode)
{
    char *end;
    if (text[0] < '0' || text[0] > '7')
        return false;
    *mode = (unsigned)strtoul(text, &end, 8);
    return *end == '\0' && end - text <= 4 && *mode <= 0777;
}

static bool same_port(const struct ip_address *a, const struct ip_address *b)
{
    return ip_address_port(a) != 0 && strcmp(a->text, b->text) == 0;
}

/* Adds the addresses of a list that is separated by commas. */
static enum command_line_outcome add_listeners(struct command_line *line, const char *list,
                                               struct server_options *o)
{
    for (const char *at = list;; at++) {
        char one[IP_ADDRESS_TEXT_MAX];
        size_t n = strcspn(at, ",");
        struct ip_address *address = &o->listen[o->n_listen];
        if (o->n_listen == OPTIONS_LISTEN_MAX)
            return command_line_refuse(line, "listen", at,
                                       "the server listens on 16 addresses at most");
        snprintf(one, sizeof one, "%.*s", (int)n, at);
        if (n >= sizeof one || !ip_address_parse(one, address))
            return command_line_refuse(line, "listen", list, address_expected);
        o->n_listen++;
        at += n;
        if (*at == '\0')
            return COMMAND_LINE_READ;
    }
}

static enum command_line_outcome read_addresses(struct command_line *line, struct server_options *o)
{
    const bool has_free_port = o->command != NULL && command_line_value(line, "listen")->is_default;
    const char *list;
    for (size_t at = 0; (list = command_line_next(line, "listen", &at)) != NULL;) {
        if (has_free_port)
            list = FREE_PORT;
        if (strcmp(list, "off") != 0 && add_listeners(line, list, o) != COMMAND_LINE_READ)
            return COMMAND_LINE_WRONG;
    }
    /* Any number of throwaway servers can run at once, so they take no fixed port. */
    const bool is_throwaway =
        o->command != NULL || (o->n_listen > 0 && ip_address_port(&o->listen[0]) == 0);
    const char *admin = command_line_text(line, "admin");
    if (is_throwaway && command_line_value(line, "admin")->is_default)
        admin = FREE_PORT;
    o->serves_http = !o->is_private;
    o->has_admin = o->serves_http && strcmp(admin, "off") != 0;
    o->is_of_member = command_line_on(line, "member");
    if (o->has_admin && !ip_address_parse(admin, &o->admin))
        return command_line_refuse(line, "admin", admin, address_expected);
    for (unsigned i = 0; i < o->n_listen; i++) {
        for (unsigned j = 0; j < i; j++) {
            if (same_port(&o->listen[i], &o->listen[j]))
                return command_line_refuse(line, "listen", o->listen[i].text,
                                           "the address is given twice");
        }
        if (o->has_admin && same_port(&o->listen[i], &o->admin))
            return command_line_refuse(line, "listen", o->listen[i].text,
                                       "--admin has the same address; choose a different port");
    }
    return COMMAND_LINE_READ;
}

static enum command_line_outcome read_texts(struct command_line *line, struct server_options *o)
{
    const char *mode = command_line_text(line, "unix-mode");
    if (!copy_path(line, "unix", o->unix_path, sizeof o->unix_path))
        return command_line_refuse(line, "unix", command_line_text(line, "unix"),
                                   "expected a path of at most 107 bytes");
    o->unix_is_default = o->is_private || command_line_text(line, "unix") == NULL;
    if (strcmp(o->unix_path, "off") == 0)
        o->unix_path[0] = '\0';
    const struct {
        const char *name;
        char *path;
    } paths[] = {{"port-file", o->port_file}, {"state-dir", o->state_dir},
                 {"identity", o->identity},   {"tls-cert", o->tls_cert},
                 {"tls-key", o->tls_key},     {"tls-client-ca", o->tls_client_ca}};
    for (size_t i = 0; i < sizeof paths / sizeof *paths; i++)
        if (!copy_path(line, paths[i].name, paths[i].path, OPTIONS_PATH_MAX))
            return command_line_refuse(line, paths[i].name, command_line_text(line, paths[i].name),
                                       "expected a path of at most 1023 bytes");
    if (!copy_path(line, "admin-key", o->admin_key, sizeof o->admin_key) ||
        o->admin_key[strspn(o->admin_key, "0123456789abcdef")] != '\0' ||
        (o->admin_key[0] && strlen(o->admin_key) < 32)) /* a short key could be guessed */
        return command_line_refuse(line, "admin-key", "...", "expected 32 to 64 of 0-9 and a-f");
    o->state_is_default = !o->is_private && o->command == NULL && o->state_dir[0] == '\0';
    if (o->is_private || strcmp(o->state_dir, "off") == 0)
        o->state_dir[0] = '\0';
    if (o->tls_key[0] && !o->tls_cert[0])
        return command_line_refuse(line, "tls-key", o->tls_key, "--tls-cert is missing");
    if (!read_mode(mode, &o->unix_mode))
        return command_line_refuse(line, "unix-mode", mode,
                                   "expected an octal file mode from 0 to 777, such as 660");
    return read_addresses(line, o);
}

bool options_allow_other_machines(const struct server_options *o)
{
    bool is_reachable = o->has_admin && !address_is_loopback(&o->admin.any);
    for (unsigned i = 0; i < o->n_listen; i++)
        is_reachable = is_reachable || !address_is_loopback(&o->listen[i].any);
    return is_reachable;
}

bool options_need_credentials(const struct server_options *o)
{
    const bool is_reachable = options_allow_other_machines(o);
    return !o->insecure && (is_reachable || o->local_needs_token || o->tls_cert[0]);
}

/* -- The command of --run -- */

/* No option takes an argument that begins with "--" as its value. */
int options_find_command(int argc, char *const *argv)
{
    for (int i = 1; i < argc; i++) {
        if (strcmp(argv[i], "--run") == 0)
            return i + 1;
    }
    return 0;
}

static enum command_line_outcome read_command(struct command_line *line, struct server_options *o)
{
    const char *program = command_line_text(line, "run");
    if (program == NULL)
        return COMMAND_LINE_READ;
    if (o->command == NULL)
        return command_line_refuse(line, "run", program, "expected a space in place of the '='");
    if (o->is_private)
        return command_line_refuse(line, "run", program, "--private has no command");
    if (command_line_value(line, "log-level")->is_default)
        o->log_level = LOG_LEVEL_WARN;
    return COMMAND_LINE_READ;
}

enum options_outcome options_read(int argc, char *const *argv, const struct machine *machine,
                                  struct server_options *options,
                                  char error[static COMMAND_LINE_ERROR_MAX])
{
    struct command_line line;
    const int command_at = options_find_command(argc, argv);
    struct server_options o = {.command = command_at > 0 ? argv + command_at : NULL};
    /* The command's first word is the value of --run. The other words are no options. */
    const int n_words = command_at > 0 && command_at < argc ? command_at : argc - 1;
    enum options_outcome result = OPTIONS_RUN;
    enum command_line_outcome outcome = command_line_read(&line, options_table, n_words, argv + 1);
    if (outcome == COMMAND_LINE_PRINT) {
        result = strcmp(line.given[0].option->name, "help") == 0 ? OPTIONS_HELP : OPTIONS_VERSION;
    } else if (outcome == COMMAND_LINE_READ && line.n_operands > 0) {
        outcome = command_line_unexpected(&line, 0);
    } else if (outcome == COMMAND_LINE_READ) {
        const uint64_t kernels = command_line_number(&line, "kernels");
        o.is_private = command_line_on(&line, "private");
        o.insecure = !o.is_private && command_line_on(&line, "insecure");
        o.local_needs_token = o.is_private || command_line_number(&line, "local") == 1;
        o.has_strangers = !o.insecure && command_line_number(&line, "local") == 2;
        const uint64_t memory = command_line_number(&line, "memory");
        options_divide_memory(&o, memory != 0 ? memory : machine->memory_bytes / 10 * 9);
        o.state_is_local = command_line_on(&line, "state-is-local");
        o.skips_syncs = command_line_on(&line, "no-sync");
        o.min_rate = command_line_number(&line, "min-rate");
        o.max_body_bytes = command_line_number(&line, "max-body-bytes");
        o.max_connections = command_line_number(&line, "max-connections");
        o.answered_places = LIMIT_ANSWERED;
        o.idle_ms = command_line_number(&line, "idle-timeout");
        o.job_timeout_ms = command_line_number(&line, "job-timeout");
        o.idle_exit_ms = command_line_number(&line, "idle-exit");
        o.threads = thread_count(&line, "threads", machine->cpus, THREADS_MAX);
        o.io_threads = thread_count(&line, "io-threads", machine->cpus, DEFAULT_IO_THREADS_MAX);
        o.kernels = kernels == 0 ? NULL : kernel_words[kernels];
        o.log_level = (enum log_level)command_line_number(&line, "log-level");
        o.log_format = (enum log_format)command_line_number(&line, "log-format");
        outcome = read_command(&line, &o);
        if (outcome == COMMAND_LINE_READ)
            outcome = read_texts(&line, &o);
        if (outcome == COMMAND_LINE_READ)
            *options = o;
    }
    memcpy(error, line.error, sizeof line.error);
    command_line_free(&line);
    return outcome == COMMAND_LINE_WRONG ? OPTIONS_REFUSED : result;
}
