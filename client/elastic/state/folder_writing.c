/* Writes a checkpoint to the checkpoint folder. See elastic/state/folder.h.
 *
 * A system call on a mount or a request to a bucket can hang forever, and the state is only
 * borrowed. So the program's thread streams the file through a socket to a thread that does nothing
 * but those calls. That needs no copy of the state, and the program's thread can give up at any
 * time. */
#include <errno.h>
#include <poll.h>
#include <signal.h>
#include <stdlib.h>
#include <string.h>
#include <sys/param.h>
#include <sys/random.h>
#include <sys/socket.h>
#include <unistd.h>

#include "base/settings.h"
#include "elastic/servers/health_checks.h"
#include "elastic/state/folder.h"
#include "link/clock.h"
#include "storage/checkpoint_file.h"

enum {
    BUFFER_BYTES = 1 << 20,
    POLL_MS = 100,
    STALL_MS = 10000,
    CANCEL_MS = 2000, /* a task that is cancelled needs a tenth of a second on an idle machine */
    LEAVING_WRITE_MS =
        3000, /* so long may a whole write delay the upload of a worker that leaves */
    STREAMING_STALL_MS_MAX = 60000,
    UPLOAD_BYTES_PER_MS = 1000, /* some mounts upload the whole file within one call */
    PAUSE_MS_MIN = 2000,        /* after a failed write; doubles with each */
    PAUSE_MS_MAX = 300000
};

/* -- The writing thread -- */

struct write_result {
    int failure;           /* 0 or an errno */
    bool is_written;       /* false also if the folder had such a file already */
    int deletion_failure;  /* 0 or an errno */
    size_t n_made_room;    /* files that were deleted because the folder was full */
    bool has_other_run;    /* the folder has a complete file of a different live run */
    bool lacks_first_file; /* the listing shows that no file has come since the worker's start */
    struct folder_file
        job_result; /* if `is_complete`: the task has found it, and written nothing */
    struct error reason;
    struct error deletion_reason;
};

struct write_task {
    int channel; /* brings the content, and takes the struct write_result */
    struct job_folder folder;
    struct folder_file file;
    uint64_t kept_step;  /* of a file that is not deleted as old */
    uint64_t whole_step; /* of a file that is not deleted even for room; 0: none */
    bool trusts_listing; /* a complete file of the same position makes the write needless */
    bool looks_for_result;
    uint64_t planned_steps; /* a file of this step is a result, too */
    char *buffer;
    bool is_witness; /* the task only writes the text in `buffer` beside `file` */
};

static bool fill_from_channel(FILE *file, const void *context)
{
    const struct write_task *task = context;
    for (uint64_t left = task->file.bytes; left > 0;) {
        errno = ECANCELED;
        const ssize_t n = recv(task->channel, task->buffer, MIN(left, BUFFER_BYTES), MSG_WAITALL);
        if (n <= 0) /* the program's thread has given up */
            return false;
        if (fwrite(task->buffer, 1, (size_t)n, file) != (size_t)n)
            return false;
        left -= (uint64_t)n;
    }
    return true;
}

static bool file_covers(const struct folder_file *file, const struct folder_file *wanted)
{
    const bool has_position = file->run == wanted->run && file->step == wanted->step;
    const bool has_end = file->kind == wanted->kind || file->kind == FILE_LAST;
    return file->is_complete && has_position && has_end;
}

static void write_and_prune(struct write_task *task, struct write_result *result)
{
    struct job_folder *folder = &task->folder;
    for (size_t i = 0; task->trusts_listing && i < folder->n_files; i++)
        if (file_covers(&folder->files[i], &task->file))
            return;
    result->failure = job_folder_add(folder, &task->file, fill_from_channel, task);
    result->reason = folder->reason;
    result->is_written = result->failure == 0;
    if (result->failure == 0)
        result->deletion_failure = job_folder_prune(folder, &task->file, task->kept_step);
    /* Old files are otherwise deleted only after a write, so a full folder would stay full. */
    if (result->failure == ENOSPC || result->failure == EDQUOT)
        result->deletion_failure =
            job_folder_make_room(folder, &task->file, task->whole_step, &result->n_made_room);
    result->deletion_reason = folder->reason;
}

static void describe_listing(const struct write_task *task, struct write_result *result)
{
    uint64_t newest_step = 0;
    for (size_t i = 0; i < task->folder.n_files; i++) {
        const struct folder_file *file = &task->folder.files[i];
        if (!file->is_complete)
            continue;
        if (file->run == task->file.run)
            newest_step = MAX(newest_step, file->step);
        else if (job_folder_tombstone(&task->folder, file->run) == NULL)
            result->has_other_run = true;
    }
    /* A listing without files and without the marker may be wrong, and shows nothing. */
    result->lacks_first_file =
        newest_step == 0 ? task->folder.has_marker : newest_step == task->kept_step;
}

static struct folder_file find_job_result(const struct write_task *task)
{
    for (size_t i = 0; task->looks_for_result && i < task->folder.n_files; i++) {
        const struct folder_file *file = &task->folder.files[i];
        const bool ends_job = file->kind == FILE_LAST || file->step == task->planned_steps;
        if (file->is_complete && file->run == task->file.run && ends_job)
            return *file;
    }
    return (struct folder_file){.is_complete = false};
}

static void *write_task_run(void *context)
{
    struct write_task *task = context;
    const int channel = task->channel;
    struct write_result result = {.failure = 0};
    if (task->is_witness)
        result.failure = job_folder_add_witness(&task->folder, &task->file, task->buffer);
    else
        result.failure = job_folder_list(&task->folder);
    result.reason = task->folder.reason;
    if (result.failure == 0 && !task->is_witness) {
        describe_listing(task, &result);
        result.job_result = find_job_result(task);
        if (!result.job_result.is_complete)
            write_and_prune(task, &result);
    }
    job_folder_free(&task->folder);
    free(task);
    send(channel, &result, sizeof result, MSG_NOSIGNAL);
    close(channel);
    return NULL;
}

/* -- The program's thread -- */

struct file_stream {
    gf_loop *loop;
    struct folder_file file;
    enum write_turn turn;
    uint64_t begun_ms;
    bool has_given_up;
    const char *witness; /* the text to write beside `file`; NULL: `file` itself is written */
    struct write_result result; /* of the last task that has ended */
};

/* A slow folder must not keep the state from a healthy server until the machine is taken away. */
static bool must_upload_now(const struct file_stream *stream)
{
    return stream->turn != WRITE_LAST && stream->loop->job.wants_to_leave &&
           clock_now_ms() >= stream->begun_ms + LEAVING_WRITE_MS;
}

/* A worker that leaves has no time for a download, and publishes nothing. The last write and a
 * finish() after the planned steps would only find the file of the worker's own group. */
static bool should_look_for_result(const struct file_stream *stream)
{
    const gf_loop *loop = stream->loop;
    const bool has_result = stream->turn == WRITE_LAST || loop->loaded.is_result;
    return !has_result && !loop->job.wants_to_leave && !loop->folder->has_damaged_result;
}

static bool start_write_task(void *context, uint64_t file_bytes)
{
    struct file_stream *stream = context;
    struct loop_folder *folder = stream->loop->folder;
    struct write_task *task = malloc(sizeof *task + BUFFER_BYTES);
    int ends[2];
    pthread_t thread;
    sigset_t all, before;
    stream->file.bytes = file_bytes;
    if (task == NULL)
        return false;
    int failure = 0;
    if (stream->witness == NULL)
        failure = getrandom(&stream->file.nonce, sizeof stream->file.nonce, 0) < 0;
    if (failure == 0)
        failure = socketpair(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0, ends);
    if (failure != 0) {
        free(task);
        return false;
    }
    *task = (struct write_task){.channel = ends[1],
                                .file = stream->file,
                                .kept_step = folder->first_step,
                                /* The newest complete file may be the damaged one. */
                                .whole_step = folder->has_skipped ? folder->own.step : 0,
                                /* After a failed upload, a mount may list the file as complete. */
                                .trusts_listing = !folder->has_skipped && !folder->has_failed,
                                .looks_for_result = should_look_for_result(stream),
                                .planned_steps = stream->loop->work.planned_steps,
                                .buffer = (char *)(task + 1),
                                .is_witness = stream->witness != NULL};
    if (task->is_witness)
        snprintf(task->buffer, BUFFER_BYTES, "%s", stream->witness);
    job_folder_share(&task->folder, &folder->files);
    sigfillset(&all);
    pthread_sigmask(SIG_SETMASK, &all, &before);
    failure = pthread_create(&thread, NULL, write_task_run, task);
    pthread_sigmask(SIG_SETMASK, &before, NULL);
    if (failure != 0) {
        close(ends[0]);
        close(ends[1]);
        job_folder_free(&task->folder);
        free(task);
        errno = failure;
        return false;
    }
    pthread_detach(thread);
    folder->channel = ends[0];
    return true;
}

/* Without health checks, the coordinator would take the worker for dead, and order a second file. */
static void stay_responsive(struct loop_job *job, uint64_t waited_ms)
{
    if (job->client == NULL || job->failure.code != GF_OK)
        return;
    if (!health_checks_turn(job))
        return;
    if (waited_ms > 0 && waited_ms % 1000 == 0)
        loop_pause(job, 2 * POLL_MS); /* fails if the program is interrupted */
}

/* Waits for the events or the task's result, and keeps the worker responsive. Returns the events
 * that have come, or 0 if the worker gives up. */
static int await_write_task(struct file_stream *stream, short events)
{
    struct loop_job *job = &stream->loop->job;
    struct loop_folder *folder = stream->loop->folder;
    struct pollfd channel = {.fd = folder->channel, .events = events | POLLIN};
    const uint64_t limit_ms =
        MIN(STALL_MS + MAX(stream->file.bytes, stream->loop->state_bytes) / UPLOAD_BYTES_PER_MS,
            events == POLLOUT ? STREAMING_STALL_MS_MAX : NEVER);
    for (uint64_t waited_ms = 0; !stream->has_given_up; waited_ms += POLL_MS) {
        if (must_upload_now(stream))
            break;
        stay_responsive(job, waited_ms);
        if (poll(&channel, 1, POLL_MS) > 0)
            return channel.revents;
        if (waited_ms == STALL_MS && limit_ms >= 2 * STALL_MS)
            loop_log(job, true,
                     "a write to '%s' shows no progress. This worker waits for up to %" PRIu64 " s",
                     folder->files.path, limit_ms / 1000);
        folder->has_hung = waited_ms >= limit_ms;
        stream->has_given_up = folder->has_hung || job->failure.code == GF_CLIENT_CANCELLED;
    }
    return 0;
}

static bool send_to_write_task(void *context, const void *data, size_t bytes)
{
    struct file_stream *stream = context;
    for (size_t at = 0; at < bytes;) {
        if (await_write_task(stream, POLLOUT) != POLLOUT)
            return false;
        const ssize_t n = send(stream->loop->folder->channel, (const char *)data + at, bytes - at,
                               MSG_NOSIGNAL | MSG_DONTWAIT);
        if (n < 0 && errno != EAGAIN)
            return false;
        at += (size_t)MAX(n, 0);
    }
    return true;
}

static void log_task_result(gf_loop *loop, const struct write_result *result)
{
    struct loop_job *job = &loop->job;
    const char *path = loop->folder->files.path;
    if (result->has_other_run && loop_log_once(job, TOPIC_OTHER_RUN))
        loop_log(job, true,
                 "a second training writes to '%s'. Workers train together only if GRADFOLD_SERVER "
                 "gives them a common server. To resume later, keep the files of one run; this one "
                 "is %016" PRIx64,
                 path, job->run);
    if (result->n_made_room > 0 && loop_log_once(job, TOPIC_FULL_FOLDER))
        loop_log(job, true,
                 "the checkpoint folder '%s' is full. Whenever that happens, all files but the "
                 "newest are deleted. Make sure that the folder has space for nine files",
                 path);
    if (result->deletion_failure != 0 && loop_log_once(job, TOPIC_DELETION))
        loop_log(job, true,
                 "cannot delete old files in '%s': %s. The folder grows with each checkpoint, so "
                 "allow deletions",
                 path, result->deletion_reason.message);
}

/* Returns false if the task still runs. */
static bool take_task_result(struct file_stream *stream)
{
    struct loop_folder *folder = stream->loop->folder;
    struct write_result result = {.failure = EIO, .reason.message = "the write has ended early"};
    const ssize_t n = recv(folder->channel, &result, sizeof result, MSG_DONTWAIT);
    if (n < 0 && errno == EAGAIN)
        return false;
    close(folder->channel);
    folder->channel = -1;
    log_task_result(stream->loop, &result);
    stream->result = result;
    return true;
}

/* Waits for the cancelled task to end, because only one write runs at a time, and a worker repeats
 * the write of a result at once. */
static void cancel_write_task(struct loop_folder *folder)
{
    struct pollfd channel = {.fd = folder->channel, .events = POLLIN};
    if (folder->channel >= 0 && storage_cancel(folder->files.storage))
        poll(&channel, 1, CANCEL_MS);
}

/* Returns NULL, or why the file was not written. */
static const char *stream_file(struct file_stream *stream, const gf_state *state,
                               struct error *error)
{
    const struct loop_job *job = &stream->loop->job;
    struct loop_folder *folder = stream->loop->folder;
    const struct checkpoint_sink sink = {start_write_task, send_to_write_task, stream};
    struct spec_metadata metadata;
    char run[20], lineage[20];
    const char *const position[] = {"run",      run,
                                    "lineage",  lineage,
                                    "finished", stream->file.kind == FILE_LAST ? "true" : "false"};
    /* Only one write runs at a time, or a hanging mount would collect threads. The last write has no
     * later chance, so it waits for an earlier one that is only slow. */
    if (folder->channel >= 0 && !folder->has_hung && stream->turn == WRITE_LAST)
        await_write_task(stream, 0);
    if (stream->has_given_up)
        cancel_write_task(folder);
    if (folder->channel >= 0) {
        if (!take_task_result(stream))
            return "an earlier write has not ended";
    }
    stream->result = (struct write_result){.failure = 0};
    folder->has_hung = false;
    folder_describe_spec(job, &metadata);
    const char *secret_hash = setting_text(SETTING_WORKER_SECRET_HASH);
    if (secret_hash != NULL) {
        metadata.pairs[metadata.n++] = SECRET_HASH_KEY;
        metadata.pairs[metadata.n++] = secret_hash;
    }
    memcpy(metadata.pairs + metadata.n, position, sizeof position);
    snprintf(run, sizeof run, "%016" PRIx64, job->run);
    snprintf(lineage, sizeof lineage, "%016" PRIx64, job->position.lineage);
    checkpoint_file_stream(&sink, &(gf_checkpoint){job->position.step, *state},
                           &(struct checkpoint_file_options){.metadata = metadata.pairs}, error);
    if (folder->channel < 0)
        return error->message;
    shutdown(folder->channel, SHUT_WR);
    await_write_task(stream, 0);
    if (stream->has_given_up)
        cancel_write_task(folder);
    const bool has_ended = take_task_result(stream);
    if (has_ended && stream->result.failure == 0)
        return NULL;
    if (must_upload_now(stream))
        return "the write is slow, and this worker leaves, so it sends the state to its server "
               "first";
    return has_ended && !folder->has_hung ? stream->result.reason.message : "the write hangs";
}

/* A job whose folder takes no file would train for hours, and lose them with its machines. But a
 * worker ends only while that costs nothing: at its first write, if no other worker has succeeded
 * since its start. */
static bool is_failure_fatal(const struct file_stream *stream)
{
    const gf_loop *loop = stream->loop;
    if (stream->turn != WRITE_ORDERED || loop->job.wants_to_leave || loop->folder->has_tried)
        return false;
    const bool is_first_step = stream->file.step <= loop->args.first_step + 1;
    return stream->result.lacks_first_file || (is_first_step && loop->job.folder.step == 0);
}

void folder_add_witness(gf_loop *loop, enum write_turn turn)
{
    struct loop_folder *folder = loop->folder;
    const struct state_witness *witness = &loop->job.witness;
    struct file_stream stream = {.loop = loop,
                                 .file = folder->own,
                                 .turn = turn,
                                 .begun_ms = clock_now_ms(),
                                 .witness = witness->text};
    if (witness->text[0] == '\0' || witness->step != folder->own.step || folder->channel >= 0)
        return;
    folder->lacks_witness = false;
    if (!start_write_task(&stream, folder->own.bytes))
        return;
    await_write_task(&stream, 0);
    if (stream.has_given_up)
        cancel_write_task(folder);
    take_task_result(&stream);
}

bool folder_write(gf_loop *loop, const gf_state *state, bool is_finish, enum write_turn turn)
{
    struct loop_job *job = &loop->job;
    struct loop_folder *folder = loop->folder;
    struct file_stream stream = {.loop = loop,
                                 .turn = turn,
                                 .begun_ms = clock_now_ms(),
                                 .file = {.kind = is_finish ? FILE_LAST : FILE_STEP,
                                          .run = job->run,
                                          .step = job->position.step,
                                          .group = job->folder.group,
                                          .is_complete = true}};
    struct error error;
    if (folder == NULL)
        return false;
    if (file_covers(&folder->own, &stream.file))
        return true;
    const char *why = stream_file(&stream, state, &error);
    if (why != NULL && stream.result.n_made_room > 0)
        why = stream_file(&stream, state, &error);
    if (loop->device_state.has_failed) /* the loop has failed, and the folder is not at fault */
        return false;
    if (why == NULL && stream.result.job_result.is_complete) {
        folder->result = stream.result.job_result;
        return false;
    }
    if (why != NULL && is_failure_fatal(&stream))
        return loop_fail(job, GF_INVALID_ARGUMENT,
                         "cannot write the first checkpoint to the folder '%.150s': %.200s. The "
                         "job would be lost with its machines. Repair the folder, and run the same "
                         "command again",
                         folder->files.path, why);
    folder->has_tried = true;
    folder->has_failed = why != NULL;
    if (why != NULL) {
        loop_log(job, true,
                 "cannot write the checkpoint of step %" PRIu64
                 " to '%s': %s. The folder keeps its older files",
                 job->position.step, folder->files.path, why);
        if (turn == WRITE_BEFORE_UPLOAD) /* the worker tries again after the upload */
            return false;
        /* Meanwhile the coordinator asks other workers, whose mounts may work. */
        folder->pause_ms = MIN(MAX(2 * folder->pause_ms, PAUSE_MS_MIN), PAUSE_MS_MAX);
        job->folder.paused_until_ms = clock_now_ms() + folder->pause_ms;
        return false;
    }
    folder->own = stream.file;
    folder->pause_ms = 0;
    job->folder.step = job->position.step;
    job->folder.written = time(NULL);
    job->folder.write_ms = whole_ms((clock_now_ms() - stream.begun_ms + 1) * 1000);
    folder->lacks_witness = stream.result.is_written;
    if (folder->lacks_witness &&
        turn != WRITE_BEFORE_UPLOAD) /* it may know the witness by a load */
        folder_add_witness(loop, turn);
    return true;
}
