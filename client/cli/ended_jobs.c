#include "ended_jobs.h"

#include <errno.h>
#include <fcntl.h>
#include <libgen.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/file.h>
#include <sys/prctl.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/stored_format.h"
#include "interrupt.h"

#define MEMBERS_FILE "members.json"
#define PORT_FILE    "gradfoldctl.ports" /* `gradfold worker` must not take this server for its own */
#define LOG_FILE     "gradfoldctl.log"

enum {
    MEMBERS_FORMAT = 1, /* as in _cli/record.py */
    SECRET_FORMAT = 1,  /* as in _cli/job_secret.py */
    POLL_MS = 10,
    LOCK_WAIT_MS = 10000, /* the job's last server may still be stopping */
    PATH_ROOM = PATH_MAX + 32
};

static pid_t started_servers[RUNNING_SERVERS_MAX];
static size_t n_started_servers;

static char *path_below(const char *folder, const char *name, char path[static PATH_ROOM])
{
    snprintf(path, PATH_ROOM, "%s/%s", folder, name);
    return path;
}

static bool has_file(const char *folder, const char *name)
{
    char path[PATH_ROOM];
    return access(path_below(folder, name, path), F_OK) == 0;
}

bool ended_job_is_erased(const struct job_directory *directory)
{
    return directory->is_home_remote && !has_file(directory->server_path, "identity");
}

/* -- The server -- */

static void stop_started_servers(void)
{
    for (size_t i = 0; i < n_started_servers; i++)
        kill(started_servers[i], SIGINT);
    for (size_t i = 0; i < n_started_servers; i++)
        waitpid(started_servers[i], NULL, 0);
}

/* Returns the descriptor that holds the lock, or -1 with errno. */
static int lock_directory(const struct job_directory *directory)
{
    char path[PATH_ROOM];
    const int fd = open(path_below(directory->server_path, "server.lock", path), O_RDWR);
    for (unsigned waited_ms = 0; fd >= 0; waited_ms += POLL_MS) {
        if (flock(fd, LOCK_EX | LOCK_NB) == 0)
            return fd;
        if (waited_ms >= LOCK_WAIT_MS) {
            close(fd);
            errno = EBUSY;
            break;
        }
        interrupt_wait(-1, POLL_MS);
    }
    return -1;
}

/* pip and Debian install both programs in one directory, which need not be in PATH. */
static void find_server_program(char path[static PATH_ROOM])
{
    char own[PATH_MAX] = "";
    if (readlink("/proc/self/exe", own, sizeof own - 1) > 0) {
        if (access(path_below(dirname(own), "gradfoldd", path), X_OK) == 0)
            return;
    }
    snprintf(path, PATH_ROOM, "gradfoldd");
}

/* Runs in the child. The server of a member begins as one that waits for the other members, and so
 * tells an export that its checkpoint may be stale. */
static _Noreturn void become_server(const struct job_directory *directory)
{
    static const char *const other_ways_in[] = {"GRADFOLDD_INSECURE", "GRADFOLDD_TLS_CERT",
                                                "GRADFOLDD_TLS_KEY", "GRADFOLDD_TLS_CLIENT_CA"};
    char program[PATH_ROOM];
    const bool is_member = has_file(directory->path, MEMBERS_FILE);
    find_server_program(program);
    prctl(PR_SET_PDEATHSIG, SIGINT);
    for (size_t i = 0; i < sizeof other_ways_in / sizeof *other_ways_in; i++)
        unsetenv(other_ways_in[i]);
    if (chdir(directory->server_path) != 0)
        _exit(EXIT_FAILURE);
    const int log = open(LOG_FILE, O_WRONLY | O_CREAT | O_TRUNC, 0600);
    dup2(log, STDOUT_FILENO);
    dup2(log, STDERR_FILENO);
    execlp(program, program, "--listen=127.0.0.1:0", "--admin=off", "--unix=off",
           "--identity=identity", "--state-dir=state", "--port-file=" PORT_FILE, "--local=token",
           "--log-level=warn", is_member ? "--member" : NULL, NULL);
    perror("cannot run gradfoldd");
    _exit(EXIT_FAILURE);
}

static enum exit_status await_server(const struct job_directory *directory, pid_t process)
{
    struct running_server server = {.directory = *directory};
    while (!running_server_read_ports(&server, PORT_FILE)) {
        if (waitpid(process, NULL, WNOHANG) == process)
            return print_failure(STATUS_FAILED, "cannot start a server for job '%s': see '%s/%s'",
                                 directory->job, directory->server_path, LOG_FILE);
        interrupt_wait(-1, POLL_MS);
    }
    if (n_started_servers == 0)
        atexit(stop_started_servers);
    started_servers[n_started_servers++] = process;
    running_servers_add(&server);
    return STATUS_DONE;
}

enum exit_status ended_job_start_server(const struct job_directory *directory)
{
    char path[PATH_ROOM];
    if (ended_job_is_erased(directory))
        return print_failure(STATUS_FILE,
                             "cannot open job '%s': its server's temporary directory was erased. "
                             "`gradfold worker` restores the job from its checkpoint folder",
                             directory->job);
    if (n_started_servers == RUNNING_SERVERS_MAX)
        return print_failure(STATUS_USAGE, "cannot open more than %d ended jobs in one command",
                             RUNNING_SERVERS_MAX);
    const int lock = lock_directory(directory);
    if (lock < 0)
        return print_failure(STATUS_FILE, "cannot lock '%s' of job '%s': %s",
                             directory->server_path, directory->job, strerror(errno));
    unlink(path_below(directory->server_path, PORT_FILE, path));
    const pid_t process = fork();
    if (process == 0)
        become_server(directory);
    close(lock); /* the server has inherited it */
    if (process < 0)
        return print_failure(STATUS_FAILED, "cannot start a server for job '%s': %s",
                             directory->job, strerror(errno));
    return await_server(directory, process);
}

void ended_job_print_note(const struct job_directory *directory)
{
    const bool is_member = has_file(directory->path, MEMBERS_FILE);
    print_failure(STATUS_DONE,
                  "`gradfold worker` has ended, so job '%s' is shown as it was last saved on this "
                  "machine%s",
                  directory->job, is_member ? ". Other members may have continued" : "");
}

/* -- Deletion -- */

static void print_other_members(const struct job_directory *directory)
{
    char path[PATH_ROOM];
    json_auto_t *record = json_load_file(path_below(directory->path, MEMBERS_FILE, path), 0, NULL);
    json_auto_t *addresses =
        json_object(); /* as a set, because an address can have had two disks */
    const char *address;
    json_t *member;
    size_t i;
    json_array_foreach(json_object_get(record, "others"), i, member)
    {
        json_object_set(addresses, member_text(member, "address"), member);
    }
    if (json_object_size(addresses) == 0)
        return;
    printf("These members may still hold copies of job %s, and its secret. Run the same command on "
           "them:\n",
           directory->job);
    json_object_foreach(addresses, address, member)
    {
        print_clean(stdout, "  ", address);
        putchar('\n');
    }
}

static enum exit_status remove_file(const char *folder, const char *name)
{
    char path[PATH_ROOM];
    if (unlink(path_below(folder, name, path)) == 0 || errno == ENOENT)
        return STATUS_DONE;
    return print_failure(STATUS_FILE, "cannot remove '%s': %s", path, strerror(errno));
}

enum exit_status job_directory_check_formats(const struct job_directory *directory)
{
    char path[PATH_ROOM];
    struct error error;
    path_below(directory->path, "secret", path);
    if (stored_format_check_file(path, SECRET_FORMAT, &error) != CODE_OK)
        return print_failure(STATUS_FILE, "%s", error.message);
    json_auto_t *record = json_load_file(path_below(directory->path, MEMBERS_FILE, path), 0, NULL);
    const json_int_t format = json_integer_value(json_object_get(record, "format"));
    if (stored_format_check((unsigned long)format, MEMBERS_FORMAT, &error) != CODE_OK)
        return print_failure(STATUS_FILE, "cannot use '%s': %s", path, error.message);
    return STATUS_DONE;
}

/* The server's state stays, because its tombstone keeps the job from returning from a checkpoint
 * folder. */
enum exit_status job_directory_forget(const struct job_directory *directory, bool is_quiet)
{
    const char *const files[][2] = {{directory->path, "secret"},
                                    {directory->path, MEMBERS_FILE},
                                    {directory->server_path, "identity/identity.pem"},
                                    {directory->server_path, "identity/root.token"}};
    enum exit_status status = STATUS_DONE;
    if (!is_quiet)
        print_other_members(directory);
    for (size_t i = 0; i < sizeof files / sizeof *files && status == STATUS_DONE; i++)
        status = remove_file(files[i][0], files[i][1]);
    if (status == STATUS_DONE) /* without its key, a server that is still running cannot be asked */
        unlink(directory->link);
    return status;
}
