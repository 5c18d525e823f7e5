#include "run_command.h"

#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/syscall.h>
#include <sys/wait.h>
#include <unistd.h>

/* The exit statuses that shells use. */
enum {
    EXIT_CANNOT_RUN = 126,
    EXIT_NOT_FOUND = 127,
    EXIT_SIGNAL_BASE = 128,
};

enum {
    KEEPER_POLL_MS = 50,
    STOP_POLL_MS = 5,
    STOP_GRACE_MS = 500, /* time for the server to stop, before the keeper kills it */
    STILL_RUNNING = -1,  /* in place of an exit status */
};

/* What the server or the keeper writes to its standard output, which is a pipe to the command's
 * process. That process reads only the first report. */
struct start_report {
    pid_t ready_server; /* 0: the server has ended */
    int exit_status;    /* of the server that has ended */
};

static int report_failure(const char *action)
{
    fprintf(stderr, "gradfoldd: cannot %s: %s\n", action, strerror(errno));
    return EXIT_FAILURE;
}

static int exit_status_of(int wait_status)
{
    if (WIFSIGNALED(wait_status))
        return EXIT_SIGNAL_BASE + WTERMSIG(wait_status);
    return WEXITSTATUS(wait_status);
}

/* -- The environment -- */

void run_command_hide_variables(void)
{
    /* gradfold/testing.py has the same list. */
    static const char *const hidden[] = {
        "GRADFOLD_CA",    "GRADFOLD_CERT",       "GRADFOLD_CHECKPOINT_DIR", "GRADFOLD_INSECURE",
        "GRADFOLD_KEY",   "GRADFOLD_SECRET",     "GRADFOLD_SERVER",         "GRADFOLD_SERVER_PID",
        "GRADFOLD_TOKEN", "GRADFOLD_TOKEN_FILE", "NOTIFY_SOCKET",           "STATE_DIRECTORY",
        "WATCHDOG_USEC"};
    static const char prefix[] = "GRADFOLDD_";
    for (size_t i = 0; i < sizeof hidden / sizeof *hidden; i++)
        unsetenv(hidden[i]);
    char **kept = environ;
    for (char **entry = environ; *entry != NULL; entry++) {
        if (strncmp(*entry, prefix, sizeof prefix - 1) != 0)
            *kept++ = *entry;
    }
    *kept = NULL;
}

/* A client needs loopback in place of the wildcard address. */
static bool export_address(const char *kind, const char *address)
{
    char text[sizeof "unix:" + OPTIONS_PATH_MAX];
    if (strcmp(kind, "unix") == 0)
        snprintf(text, sizeof text, "unix:%s", address);
    else if (strncmp(address, "0.0.0.0:", 8) == 0)
        snprintf(text, sizeof text, "127.0.0.1:%s", address + 8);
    else if (strncmp(address, "[::]:", 5) == 0)
        snprintf(text, sizeof text, "[::1]:%s", address + 5);
    else
        snprintf(text, sizeof text, "%s", address);
    return setenv("GRADFOLD_SERVER", text, 1) == 0;
}

/* Exports the first address for workers. */
static bool export_server(const char *port_file)
{
    char kind[16], address[OPTIONS_UNIX_PATH_MAX];
    FILE *file = fopen(port_file, "re");
    if (file == NULL)
        return false;
    bool is_found = false;
    while (!is_found && fscanf(file, "%15s %107[^\n]", kind, address) == 2)
        is_found = strcmp(kind, "admin") != 0;
    fclose(file);
    if (!is_found) /* the server has neither --listen nor --unix */
        return true;
    return export_address(kind, address);
}

static bool export_server_pid(pid_t server)
{
    char text[16];
    snprintf(text, sizeof text, "%d", (int)server);
    return setenv("GRADFOLD_SERVER_PID", text, 1) == 0;
}

static bool export_token(const struct server_options *options)
{
    char path[OPTIONS_PATH_MAX + sizeof "/root.token"];
    if (!options_need_credentials(options))
        return true;
    snprintf(path, sizeof path, "%s/root.token", options->identity);
    return setenv("GRADFOLD_TOKEN_FILE", path, 1) == 0;
}

/* -- The server -- */

static void send_start_report(struct start_report report)
{
    (void)!write(STDOUT_FILENO, &report, sizeof report);
}

void run_command_report_ready(void)
{
    send_start_report((struct start_report){.ready_server = getpid()});
}

/* Runs in the server's process, before the server starts. */
static void depend_on_keeper(pid_t keeper)
{
    sigset_t terminate;
    setsid(); /* a test may signal the server's process group, which must not include the keeper */
    signal(SIGTERM, SIG_DFL); /* a server that inherits SIG_IGN keeps ignoring the signal */
    /* SIGTERM stays blocked, so that a server that is still starting gets to its cleanup. */
    sigemptyset(&terminate);
    sigaddset(&terminate, SIGTERM);
    sigprocmask(SIG_SETMASK, &terminate, NULL);
    prctl(PR_SET_PDEATHSIG, SIGTERM);
    if (getppid() != keeper) /* it has died before prctl() */
        raise(SIGTERM);
}

/* -- The keeper -- */

/* Returns the server's exit status, or STILL_RUNNING. */
static int reap_server(pid_t server)
{
    int wait_status = 0;
    if (waitpid(server, &wait_status, WNOHANG) == 0)
        return STILL_RUNNING;
    return exit_status_of(wait_status);
}

/* Returns the server's exit status. */
static int stop_server(pid_t server)
{
    /* A test may have paused the server. SIGCONT comes first, so that it cannot disturb the leak
     * check at the exit of a build with sanitizers. */
    kill(server, SIGCONT);
    kill(server, SIGTERM);
    for (unsigned waited_ms = 0; waited_ms < STOP_GRACE_MS; waited_ms += STOP_POLL_MS) {
        const int status = reap_server(server);
        if (status != STILL_RUNNING)
            return status;
        poll(NULL, 0, STOP_POLL_MS);
    }
    kill(server, SIGKILL);
    waitpid(server, NULL, 0);
    return EXIT_SUCCESS; /* a slow stop is no failure of a throwaway server */
}

/* Waits up to KEEPER_POLL_MS for the end of the command. Linux before 5.3 has no pidfd. There, the
 * end is noticed only when the command's parent has waited for it. */
static bool await_command_end(pid_t command, int pidfd)
{
    struct pollfd end = {.fd = pidfd, .events = POLLIN};
    if (poll(&end, 1, KEEPER_POLL_MS) > 0)
        return true;
    const int result = kill(command, 0);
    return result != 0 && errno == ESRCH;
}

static int keep_server(pid_t server, pid_t command)
{
    const int pidfd = (int)syscall(SYS_pidfd_open, command, 0);
    int status = STILL_RUNNING;
    bool has_command_ended = false;
    /* A test that has killed the server may wait until its process id is gone. */
    while (status == STILL_RUNNING && !has_command_ended) {
        has_command_ended = await_command_end(command, pidfd);
        status = reap_server(server);
    }
    if (status == STILL_RUNNING)
        status = stop_server(server);
    send_start_report((struct start_report){.exit_status = status});
    while (!has_command_ended) /* the command still needs the token in the folder */
        has_command_ended = await_command_end(command, pidfd);
    return status;
}

/* All signals are blocked, and stay so in the keeper: it must outlive a SIGTERM to all processes. */
static int run_keeper(struct server_options *options, int (*serve)(struct server_options *),
                      pid_t command, const int reports[static 2])
{
    setsid();
    close(reports[0]);
    dup2(reports[1], STDOUT_FILENO);
    if (reports[1] != STDOUT_FILENO)
        close(reports[1]);
    (void)!freopen("/dev/null", "r", stdin);
    signal(SIGCHLD, SIG_DFL); /* with SIG_IGN, the kernel would discard the server's exit status */
    const pid_t keeper = getpid();
    const pid_t server = fork();
    if (server < 0)
        return report_failure("start the server");
    if (server == 0) {
        depend_on_keeper(keeper);
        return serve(options);
    }
    const int status = keep_server(server, command);
    if (status != EXIT_SUCCESS)
        fprintf(stderr, "gradfoldd: the server has failed with status %d\n", status);
    return status;
}

/* -- The command -- */

/* Returns true in a grandchild, which is then no child of the caller. A command that waits for all
 * its children would otherwise wait for ever. All signals must be blocked. */
static bool fork_orphan(void)
{
    sigset_t child_ended;
    const pid_t child = fork();
    if (child < 0)
        return false;
    if (child == 0) {
        if (fork() != 0)
            _exit(EXIT_SUCCESS);
        return true;
    }
    waitpid(child, NULL, 0);
    /* The command must not inherit the pending SIGCHLD. */
    sigemptyset(&child_ended);
    sigaddset(&child_ended, SIGCHLD);
    sigtimedwait(&child_ended, NULL, &(struct timespec){0});
    return false;
}

/* Returns only after a failure. */
static int become_command(const struct server_options *options, pid_t server)
{
    if (!export_server(options->port_file))
        return report_failure("pass the server's address to the command");
    if (!export_server_pid(server))
        return report_failure("pass the server's process id to the command");
    if (!export_token(options))
        return report_failure("pass the server's token to the command");
    execvp(options->command[0], options->command);
    const int reason = errno;
    fprintf(stderr, "gradfoldd: cannot run '%s': %s\n", options->command[0], strerror(reason));
    return reason == ENOENT ? EXIT_NOT_FOUND : EXIT_CANNOT_RUN;
}

int run_command(struct server_options *options, int (*serve)(struct server_options *))
{
    const pid_t command = getpid();
    struct start_report report;
    sigset_t all, inherited;
    int reports[2];
    if (pipe2(reports, O_CLOEXEC) != 0)
        return report_failure("start the server");
    sigfillset(&all);
    sigprocmask(SIG_BLOCK, &all, &inherited);
    if (fork_orphan())
        return run_keeper(options, serve, command, reports);
    sigprocmask(SIG_SETMASK, &inherited, NULL);
    close(reports[1]);
    const ssize_t n = read(reports[0], &report, sizeof report);
    close(reports[0]);
    if (n != sizeof report) {
        fputs("gradfoldd: cannot start the server's process\n", stderr);
        return EXIT_FAILURE;
    }
    if (report.ready_server == 0) /* the server has logged the reason */
        return report.exit_status != EXIT_SUCCESS ? report.exit_status : EXIT_FAILURE;
    return become_command(options, report.ready_server);
}
