#include "storage/bucket.h"

#include <errno.h>
#include <fcntl.h>
#include <limits.h>
#include <poll.h>
#include <pthread.h>
#include <signal.h>
#include <spawn.h>
#include <stdatomic.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include "base/settings.h"

static const unsigned char helper_source[] = {
#embed "bucket_helper.py"
};

enum {
    TURN_MS = 100,
    SILENCE_MS_MAX = 60000,
    UPLOAD_SILENCE_MS_MAX = 600000, /* the helper takes no bytes while it sends a part */
    TEXT_BYTES_MAX = 2048
};

/* bucket_helper.py has the same numbers, and says what each frame carries. */
enum frame_kind {
    FRAME_LIST = 1,
    FRAME_READ,
    FRAME_WRITE,
    FRAME_DELETE,
    FRAME_ENTRY,
    FRAME_DATA,
    FRAME_COMMIT,
    FRAME_DONE
};

struct bucket_frame {
    uint64_t kind;
    uint64_t number;
    int64_t detail;
    uint64_t payload_bytes;
};

struct bucket {
    char *python;
    bool (*is_cancelled)(void);
    atomic_uint cancellations;
    pthread_mutex_t mutex; /* is held for a whole operation, and guards the fields below */
    int socket;            /* to the helper; -1: none runs */
    pid_t starter;         /* the child that forks the helper; 0: it is reaped */
};

/* One operation. After its first failure, each transfer does nothing. */
struct bucket_call {
    struct bucket *bucket;
    unsigned cancellations; /* of the bucket, when the operation began */
    unsigned silence_ms_max;
    int failure;
    bool is_done;        /* FRAME_DONE has come, so the helper awaits a request */
    bool has_old_helper; /* an earlier operation has started the helper */
    struct error *error;
};

/* failure 0 is none. reason NULL: the errno's own text. */
static void call_fail(struct bucket_call *call, int failure, const char *reason)
{
    if (call->failure != 0 || failure == 0)
        return;
    call->failure = failure;
    error_set(call->error, CODE_UNAVAILABLE, "%s", reason != NULL ? reason : strerror(failure));
}

static void call_lose_helper(struct bucket_call *call)
{
    char reason[ERROR_MESSAGE_MAX];
    snprintf(reason, sizeof reason,
             "the process that talks to the bucket has ended. Check that '%.150s' is a Python 3 "
             "that can import fsspec, or set " PYTHON_VARIABLE,
             call->bucket->python);
    call_fail(call, EPIPE, reason);
}

/* -- The helper -- */

/* The helper needs no token, and must not pass for a worker of `gradfold worker`. */
static char **environment_of_helper(void)
{
    size_t n = 0, kept = 0;
    while (environ[n] != NULL)
        n++;
    char **variables = calloc(n + 1, sizeof *variables);
    for (size_t i = 0; variables != NULL && i < n; i++)
        if (strncmp(environ[i], "GRADFOLD_", strlen("GRADFOLD_")) != 0)
            variables[kept++] = environ[i];
    return variables;
}

/* An engine sends SIGTERM to all processes, and the worker then needs the helper for its last file.
 * A library's own output could show credentials. */
static int spawn_helper(struct bucket *bucket, int socket)
{
    char code[160];
    char *arguments[] = {bucket->python, "-c", code, "gradfold-bucket", NULL};
    char **variables = environment_of_helper();
    posix_spawn_file_actions_t files;
    posix_spawnattr_t attributes;
    sigset_t blocked;
    if (variables == NULL)
        return ENOMEM;
    snprintf(code, sizeof code,
             "import sys; sys.path[:] = filter(None, sys.path); exec(sys.stdin.buffer.read(%zu))",
             sizeof helper_source);
    sigemptyset(&blocked);
    sigaddset(&blocked, SIGTERM);
    sigaddset(&blocked, SIGINT);
    posix_spawnattr_init(&attributes);
    posix_spawnattr_setsigmask(&attributes, &blocked);
    posix_spawnattr_setflags(&attributes, POSIX_SPAWN_SETSIGMASK | POSIX_SPAWN_SETSID);
    posix_spawn_file_actions_init(&files);
    int failure = posix_spawn_file_actions_adddup2(&files, socket, STDIN_FILENO);
    if (failure == 0)
        failure = posix_spawn_file_actions_addopen(&files, STDOUT_FILENO, "/dev/null", O_WRONLY, 0);
    if (failure == 0)
        failure = posix_spawn_file_actions_adddup2(&files, STDOUT_FILENO, STDERR_FILENO);
    if (failure == 0)
        failure = posix_spawnp(&bucket->starter, bucket->python, &files, &attributes, arguments,
                               variables);
    posix_spawn_file_actions_destroy(&files);
    posix_spawnattr_destroy(&attributes);
    free(variables);
    return failure;
}

/* The starter ends at once, so that nobody has to wait for a helper that still aborts an upload. */
static void reap_starter(struct bucket *bucket)
{
    if (bucket->starter != 0 && waitpid(bucket->starter, NULL, WNOHANG) == 0) {
        kill(bucket->starter, SIGKILL);
        waitpid(bucket->starter, NULL, 0);
    }
    bucket->starter = 0;
}

/* close() is not enough, because a forked data loader may have the socket, too. */
static void stop_helper(struct bucket *bucket)
{
    if (bucket->socket < 0)
        return;
    shutdown(bucket->socket, SHUT_RDWR);
    close(bucket->socket);
    bucket->socket = -1;
}

/* -- Frames -- */

/* Returns the events that have come, or 0 after a failure. */
static int call_await(struct bucket_call *call, short events)
{
    struct bucket *bucket = call->bucket;
    struct pollfd socket = {.fd = bucket->socket, .events = events};
    for (unsigned waited_ms = 0; call->failure == 0; waited_ms += TURN_MS) {
        const bool is_interrupted = bucket->is_cancelled != NULL && bucket->is_cancelled();
        if (is_interrupted || atomic_load(&bucket->cancellations) != call->cancellations)
            call_fail(call, ECANCELED, NULL);
        else if (waited_ms >= call->silence_ms_max)
            call_fail(call, ETIMEDOUT, "the bucket does not answer");
        else if (poll(&socket, 1, TURN_MS) > 0)
            return socket.revents;
    }
    return 0;
}

static bool call_receive(struct bucket_call *call, void *data, uint64_t bytes)
{
    for (uint64_t at = 0; at < bytes && call_await(call, POLLIN) != 0;) {
        const ssize_t n = recv(call->bucket->socket, (char *)data + at, bytes - at, MSG_DONTWAIT);
        if (n == 0 || (n < 0 && errno != EAGAIN))
            call_lose_helper(call);
        at += (uint64_t)MAX(n, 0);
    }
    return call->failure == 0;
}

/* Leaves the payload of FRAME_DATA in the socket. Returns false at FRAME_DONE, and after a failure. */
static bool call_next_frame(struct bucket_call *call, struct bucket_frame *frame,
                            char text[static TEXT_BYTES_MAX])
{
    if (!call_receive(call, frame, sizeof *frame))
        return false;
    if (frame->kind == FRAME_DATA)
        return true;
    const bool has_text = frame->kind == FRAME_ENTRY || frame->kind == FRAME_DONE;
    if (!has_text || frame->payload_bytes >= TEXT_BYTES_MAX)
        call_lose_helper(call);
    if (!call_receive(call, text, frame->payload_bytes))
        return false;
    text[frame->payload_bytes] = '\0';
    call->is_done = frame->kind == FRAME_DONE;
    if (call->is_done)
        call_fail(call, (int)MIN(frame->number, INT_MAX), text);
    return !call->is_done;
}

static void call_await_done(struct bucket_call *call)
{
    struct bucket_frame frame;
    char text[TEXT_BYTES_MAX];
    if (call_next_frame(call, &frame, text))
        call_lose_helper(call);
}

/* The helper answers before the end of an upload only if that has failed. */
static void call_send(struct bucket_call *call, const void *data, uint64_t bytes)
{
    for (uint64_t at = 0; at < bytes;) {
        const int events = call_await(call, POLLIN | POLLOUT);
        if (events == 0)
            return;
        if (events != POLLOUT) {
            call_await_done(call);
            call_lose_helper(call);
            return;
        }
        const ssize_t n = send(call->bucket->socket, (const char *)data + at, bytes - at,
                               MSG_NOSIGNAL | MSG_DONTWAIT);
        if (n < 0 && errno != EAGAIN && errno != EPIPE) /* after EPIPE, the reason can be read */
            call_fail(call, errno, NULL);
        at += (uint64_t)MAX(n, 0);
    }
}

static void call_send_frame(struct bucket_call *call, struct bucket_frame frame,
                            const void *payload)
{
    call_send(call, &frame, sizeof frame);
    call_send(call, payload, frame.payload_bytes);
}

static void call_start_helper(struct bucket_call *call)
{
    struct bucket *bucket = call->bucket;
    char reason[ERROR_MESSAGE_MAX];
    int ends[2];
    if (socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends) != 0) {
        call_fail(call, errno, NULL);
        return;
    }
    bucket->socket = ends[0];
    const int failure = spawn_helper(bucket, ends[1]);
    close(ends[1]);
    if (failure != 0) {
        bucket->starter = 0;
        snprintf(
            reason, sizeof reason,
            "a URL needs Python, and '%.150s' cannot be run: %s. Run `apt install python3-pip`, "
            "or set " PYTHON_VARIABLE,
            bucket->python, strerror(failure));
        call_fail(call, ENOEXEC, reason); /* ENOENT would mean that a file is missing */
    }
    call_send(call, helper_source, sizeof helper_source);
}

static void call_send_request(struct bucket_call *call, struct bucket_frame request,
                              const char *url)
{
    call->has_old_helper = call->bucket->socket >= 0;
    if (!call->has_old_helper)
        call_start_helper(call);
    request.payload_bytes = strlen(url);
    call_send_frame(call, request, url);
}

static struct bucket_call call_begin(struct bucket *bucket, struct bucket_frame request,
                                     const char *url, struct error *error)
{
    pthread_mutex_lock(&bucket->mutex);
    struct bucket_call call = {.bucket = bucket,
                               .cancellations = atomic_load(&bucket->cancellations),
                               .silence_ms_max = SILENCE_MS_MAX,
                               .error = error};
    struct pollfd socket = {.fd = bucket->socket, .events = POLLIN};
    if (poll(&socket, 1, 0) > 0) /* the helper was killed while it had no work */
        stop_helper(bucket);
    call_send_request(&call, request, url);
    return call;
}

/* A client library reads its credentials once, and may never repair a dropped connection. So a
 * helper that has failed would fail again, while a new one may succeed. */
static bool call_has_spoiled_helper(const struct bucket_call *call)
{
    return !call->is_done || (call->failure != 0 && call->failure != ENOENT);
}

static int call_end(struct bucket_call *call)
{
    if (call_has_spoiled_helper(call))
        stop_helper(call->bucket);
    reap_starter(call->bucket);
    pthread_mutex_unlock(&call->bucket->mutex);
    return call->failure;
}

/* -- The operations -- */

/* Returns whether any entry has come. */
static bool receive_entries(struct bucket_call *call, storage_visit *visit, void *context)
{
    struct bucket_frame frame;
    char name[TEXT_BYTES_MAX];
    bool has_entries = false;
    while (call_next_frame(call, &frame, name)) {
        const struct storage_entry entry = {
            .name = name, .bytes = frame.number, .modified = (time_t)frame.detail};
        if (frame.kind != FRAME_ENTRY)
            call_lose_helper(call);
        else if (visit != NULL)
            call_fail(call, visit(context, &entry), NULL);
        has_entries = true;
    }
    return has_entries;
}

/* FTP servers close a connection that is idle for 300 s, which is also the interval between files.
 * Each write begins with a listing, so without a second attempt every other file would be lost. */
int bucket_list(struct bucket *bucket, const char *url, storage_visit *visit, void *context,
                struct error *error)
{
    const struct bucket_frame request = {.kind = FRAME_LIST};
    struct bucket_call call = call_begin(bucket, request, url, error);
    const bool has_entries = receive_entries(&call, visit, context);
    const bool has_given_up = call.failure == ECANCELED || call.failure == ETIMEDOUT;
    if (call.has_old_helper && call_has_spoiled_helper(&call) && !has_given_up && !has_entries) {
        stop_helper(bucket);
        call.failure = 0;
        call.is_done = false;
        call_send_request(&call, request, url);
        receive_entries(&call, visit, context);
    }
    return call_end(&call);
}

struct bucket_download {
    struct bucket_call call;
    uint64_t left;        /* bytes that the caller has not read yet */
    uint64_t frame_bytes; /* of these, the rest of the present FRAME_DATA */
};

/* A short answer must not pass for a damaged file. */
static void download_next_frame(struct bucket_download *download, enum frame_kind kind,
                                struct bucket_frame *frame)
{
    char text[TEXT_BYTES_MAX];
    if (!call_next_frame(&download->call, frame, text))
        call_fail(&download->call, EIO, "the bucket has sent only a part of the file");
    else if (frame->kind != kind || frame->payload_bytes > download->left)
        call_lose_helper(&download->call);
}

int bucket_download_open(struct storage_reader *reader, struct bucket *bucket, const char *url,
                         uint64_t bytes_max, struct error *error)
{
    struct bucket_frame frame = {.kind = FRAME_READ, .number = bytes_max};
    struct bucket_download *download = reader->download = calloc(1, sizeof *download);
    if (download == NULL) {
        error_set(error, CODE_UNAVAILABLE, "%s", strerror(ENOMEM));
        return ENOMEM;
    }
    download->call = call_begin(bucket, frame, url, error);
    download_next_frame(download, FRAME_ENTRY, &frame);
    if (download->call.failure == 0)
        reader->bytes = download->left = MIN(frame.number, SSIZE_MAX);
    return download->call.failure;
}

int bucket_download_read(struct bucket_download *download, void *data, uint64_t bytes,
                         uint64_t *got, struct error *error)
{
    struct bucket_call *call = &download->call;
    call->error = error;
    bytes = MIN(bytes, download->left);
    for (*got = 0; *got < bytes && call->failure == 0;) {
        if (download->frame_bytes == 0) {
            struct bucket_frame frame = {};
            download_next_frame(download, FRAME_DATA, &frame);
            download->frame_bytes = frame.payload_bytes;
        }
        const uint64_t n = MIN(bytes - *got, download->frame_bytes);
        if (!call_receive(call, (uint8_t *)data + *got, n))
            break;
        *got += n;
        download->frame_bytes -= n;
        download->left -= n;
    }
    if (download->left == 0 && !call->is_done)
        call_await_done(call);
    return call->failure;
}

/* Before the end of the file, this also ends the helper. */
void bucket_download_close(struct bucket_download *download)
{
    call_end(&download->call);
    free(download);
}

static ssize_t upload_on_write(void *context, const char *data, size_t bytes)
{
    struct bucket_call *call = context;
    call_send_frame(call, (struct bucket_frame){.kind = FRAME_DATA, .payload_bytes = bytes}, data);
    errno = call->failure;
    return call->failure == 0 ? (ssize_t)bytes : 0;
}

static void upload_content(struct bucket_call *call, const struct storage_content *content)
{
    FILE *file = fopencookie(call, "w", (cookie_io_functions_t){.write = upload_on_write});
    if (file == NULL) {
        call_fail(call, ENOMEM, NULL);
        return;
    }
    if (!content->fill(file, content->context))
        call_fail(call, errno != 0 ? errno : EIO, NULL);
    fclose(file); /* a failure to send the last bytes is in `call` */
}

int bucket_write(struct bucket *bucket, const char *url, const struct storage_content *content,
                 struct error *error)
{
    const struct bucket_frame request = {
        .kind = FRAME_WRITE, .number = content->bytes, .detail = content->mode};
    struct bucket_call call = call_begin(bucket, request, url, error);
    call.silence_ms_max = UPLOAD_SILENCE_MS_MAX;
    upload_content(&call, content);
    call_send_frame(&call, (struct bucket_frame){.kind = FRAME_COMMIT}, NULL);
    call_await_done(&call);
    if (call.failure != 0) /* the socket may still have frames of the upload */
        stop_helper(bucket);
    return call_end(&call);
}

int bucket_delete(struct bucket *bucket, const char *url, struct error *error)
{
    struct bucket_call call =
        call_begin(bucket, (struct bucket_frame){.kind = FRAME_DELETE}, url, error);
    call_await_done(&call);
    return call_end(&call);
}

/* -- The bucket -- */

/* Returns NULL, or why the URL is refused. */
static const char *objection_to_url(const char *url)
{
    const char *host = strstr(url, "://") + strlen("://");
    const char *at = strrchr(host, '@');
    const bool has_password = at != NULL && memchr(host, ':', (size_t)(at - host)) != NULL;
    if (has_password || strchr(url, '?') != NULL)
        return "a URL must have no password and no '?', because it appears in logs. Put "
               "credentials "
               "where the storage's own tools find them";
    if (strstr(url, "::") != NULL && strstr(url, "::") < host)
        return "a chain of URLs with '::' may cache listings and files. Name only the bucket";
    return host[0] == '\0' ? "the URL names no bucket" : NULL;
}

struct bucket *bucket_open(const char *url, const struct storage_options *options,
                           struct error *error)
{
    const char *objection = objection_to_url(url), *python = setting_text(SETTING_PYTHON);
    if (objection != NULL) {
        error_set(error, CODE_INVALID_ARGUMENT, "%s", objection);
        return NULL;
    }
    if (settings_check(SETTINGS_OF_BUCKET, error) != CODE_OK)
        return NULL;
    if (python == NULL)
        python = options->python != NULL ? options->python : "python3";
    struct bucket *bucket = malloc(sizeof *bucket + strlen(python) + 1);
    if (bucket == NULL) {
        error_set(error, CODE_UNAVAILABLE, "%s", strerror(ENOMEM));
        return NULL;
    }
    *bucket = (struct bucket){.python = (char *)(bucket + 1),
                              .is_cancelled = options->is_cancelled,
                              .mutex = PTHREAD_MUTEX_INITIALIZER,
                              .socket = -1};
    memcpy(bucket->python, python, strlen(python) + 1);
    return bucket;
}

void bucket_close(struct bucket *bucket)
{
    stop_helper(bucket);
    pthread_mutex_destroy(&bucket->mutex);
    free(bucket);
}

void bucket_cancel(struct bucket *bucket)
{
    atomic_fetch_add(&bucket->cancellations, 1);
}
