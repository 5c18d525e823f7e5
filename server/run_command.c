#include "run_command.h"

#include <errno.h>
#include <fcntl.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

/* The exit statuses that shells use. */
enum {
    EXIT_CANNOT_RUN = 126,
    EXIT_NOT_FOUND = 127,
    EXIT_SIGNAL_BASE = 128,
};

/* The signal settings that the supervisor changes for itself, and restores for the command. */
struct inherited_signals {
    sigset_t mask;
    struct sigaction on_child;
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

/* Like fork(), but the child receives the signal when the supervisor dies. */
static pid_t fork_dependent(int death_signal)
{
    const pid_t supervisor = getpid();
    const pid_t child = fork();
    if (child != 0)
        return child;
    prctl(PR_SET_PDEATHSIG, death_signal);
    if (getppid() != supervisor) /* it has died before prctl() */
        raise(death_signal);
    return 0;
}

/* -- The environment -- */

void run_command_hide_variables(void)
{
    /* gradfold/testing.py has the same list. */
    static const char *const hidden[] = {
        "GRADFOLD_ADMIN",    "GRADFOLD_CA",         "GRADFOLD_CERT",   "GRADFOLD_CHECKPOINT_DIR",
        "GRADFOLD_INSECURE", "GRADFOLD_KEY",        "GRADFOLD_SECRET", "GRADFOLD_SERVER",
        "GRADFOLD_TOKEN",    "GRADFOLD_TOKEN_FILE", "NOTIFY_SOCKET",   "STATE_DIRECTORY",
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

/* Sets the variable, unless an earlier address has. A client needs loopback in place of the
 * wildcard address. */
static bool export_address(const char *variable, const char *kind, const char *address)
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
    return setenv(variable, text, 0) == 0;
}

static bool export_addresses(const char *port_file)
{
    char kind[16], address[OPTIONS_UNIX_PATH_MAX];
    FILE *file = fopen(port_file, "re");
    if (file == NULL)
        return false;
    bool is_exported = true;
    while (is_exported && fscanf(file, "%15s %107[^\n]", kind, address) == 2) {
        const char *variable = strcmp(kind, "admin") == 0 ? "GRADFOLD_ADMIN" : "GRADFOLD_SERVER";
        is_exported = export_address(variable, kind, address);
    }
    fclose(file);
    return is_exported;
}

static bool export_token(const struct server_options *options)
{
    char path[OPTIONS_PATH_MAX + sizeof "/root.token"];
    if (!options->local_needs_token || options->insecure)
        return true;
    snprintf(path, sizeof path, "%s/root.token", options->identity);
    return setenv("GRADFOLD_TOKEN_FILE", path, 1) == 0;
}

/* -- The server -- */

/* In the server's process, standard output is the pipe to the supervisor. */
static void detach_server(const int ready[static 2])
{
    setsid();
    close(ready[0]);
    if (ready[1] != STDOUT_FILENO) {
        dup2(ready[1], STDOUT_FILENO);
        close(ready[1]);
    }
    (void)!freopen("/dev/null", "r", stdin);
    signal(SIGTERM, SIG_DFL); /* a server that inherits SIG_IGN keeps ignoring the signal */
}

void run_command_report_ready(void)
{
    (void)!write(STDOUT_FILENO, "\n", 1);
}

/* Returns the server's exit status. */
static int stop_server(pid_t server)
{
    int wait_status = 0;
    /* A test may have paused the server. SIGCONT comes first, so that it cannot disturb the leak
     * check at the exit of a build with sanitizers. */
    kill(server, SIGCONT);
    kill(server, SIGTERM);
    waitpid(server, &wait_status, 0);
    return exit_status_of(wait_status);
}

/* -- The command -- */

static _Noreturn void exec_command(char *const *command, const struct inherited_signals *inherited)
{
    sigaction(SIGCHLD, &inherited->on_child, NULL);
    sigprocmask(SIG_SETMASK, &inherited->mask, NULL);
    execvp(command[0], command);
    const int reason = errno;
    fprintf(stderr, "gradfoldd: cannot run '%s': %s\n", command[0], strerror(reason));
    _exit(reason == ENOENT ? EXIT_NOT_FOUND : EXIT_CANNOT_RUN);
}

/* A terminal signals its whole foreground group. A second SIGINT would interrupt the command's
 * cleanup. */
static bool has_reached_command(const siginfo_t *info, pid_t command)
{
    if (info->si_code != SI_KERNEL || getpgid(command) != getpgrp())
        return false;
    if (info->si_signo == SIGHUP) /* a hangup goes only to the leader of the session */
        return getsid(0) != getpid();
    return info->si_signo == SIGINT || info->si_signo == SIGQUIT || info->si_signo == SIGWINCH;
}

/* Returns the command's exit status. */
static int supervise_command(char *const *arguments, const struct inherited_signals *inherited)
{
    sigset_t awaited;
    sigfillset(&awaited);
    /* After Ctrl-Z, the shell waits until the supervisor has stopped, too. */
    sigdelset(&awaited, SIGTSTP);
    sigdelset(&awaited, SIGTTIN);
    sigdelset(&awaited, SIGTTOU);
    sigprocmask(SIG_BLOCK, &awaited, NULL);
    const pid_t command = fork_dependent(SIGKILL);
    if (command < 0)
        return report_failure("start the command");
    if (command == 0)
        exec_command(arguments, inherited);
    int wait_status = 0;
    while (waitpid(command, &wait_status, WNOHANG) == 0) {
        siginfo_t info;
        const int number = sigwaitinfo(&awaited, &info);
        if (number > 0 && number != SIGCHLD && !has_reached_command(&info, command))
            kill(command, number);
    }
    return exit_status_of(wait_status);
}

static int export_and_supervise(const struct server_options *options,
                                const struct inherited_signals *inherited)
{
    if (!export_addresses(options->port_file))
        return report_failure("pass the server's addresses to the command");
    if (!export_token(options))
        return report_failure("pass the server's token to the command");
    return supervise_command(options->command, inherited);
}

int run_command(struct server_options *options, int (*serve)(struct server_options *))
{
    struct inherited_signals inherited;
    sigset_t terminate;
    int ready[2];
    char byte;
    if (pipe2(ready, O_CLOEXEC) != 0)
        return report_failure("start the server");
    /* With an ignored SIGCHLD, the kernel would discard the exit statuses. */
    sigaction(SIGCHLD, &(struct sigaction){.sa_handler = SIG_DFL}, &inherited.on_child);
    /* A server that is still starting must get to its cleanup after SIGTERM. */
    sigemptyset(&terminate);
    sigaddset(&terminate, SIGTERM);
    sigprocmask(SIG_BLOCK, &terminate, &inherited.mask);
    const pid_t server = fork_dependent(SIGTERM);
    if (server < 0)
        return report_failure("start the server");
    if (server == 0) {
        detach_server(ready);
        return serve(options);
    }
    sigprocmask(SIG_SETMASK, &inherited.mask, NULL);
    close(ready[1]);
    const bool is_ready = read(ready[0], &byte, 1) == 1;
    close(ready[0]);
    if (!is_ready) { /* the server has logged the reason */
        const int failure = stop_server(server);
        return failure != EXIT_SUCCESS ? failure : EXIT_FAILURE;
    }
    const int status = export_and_supervise(options, &inherited);
    const int server_status = stop_server(server);
    if (server_status != EXIT_SUCCESS)
        fprintf(stderr, "gradfoldd: the server has failed with status %d\n", server_status);
    return status;
}
