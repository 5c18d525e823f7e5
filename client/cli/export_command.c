/* gradfoldctl export writes a job as a safetensors file: the newest checkpoint of an elastic job,
 * and the weights or else the newest sums of any other job. */
#include <errno.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>

#include "base/servers.h"
#include "command.h"
#include "gradfold/witnessed.h"
#include "interrupt.h"
#include "pulled_job.h"
#include "replaced_file.h"
#include "storage/checkpoint_file.h"
#include "weight_stream.h"

enum {
    ATTEMPTS_MAX = 10, /* to pull one version of held weights */
    RESTART_MS = 2000
};

const struct command_option export_options[] = {
    {.name = "force",
     .letter = 'f',
     .kind = OPTION_SWITCH,
     .help = "replace an existing file, unless a better backup would be lost"},
    {.name = "weights-only",
     .kind = OPTION_SWITCH,
     .help = "of held weights, write only the model's tensors, without\n"
             "the optimizer's state"},
    {.name = "subtree",
     .value = "KEY",
     .kind = OPTION_TEXT,
     .help = "write only this part of the state, such as model"},
    {.name = "part",
     .value = "PART",
     .kind = OPTION_TEXT,
     .help = "of a job with parts, write this one: NAME or NAME:NUMBER"},
    {.name = "allow-older",
     .kind = OPTION_SWITCH,
     .help = "export even if the newest steps may be missing"},
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_QUIET,
    OPTION_HELP,
};

static bool export_is_interrupted(void)
{
    return interrupt_wait(-1, 0) < 0;
}

/* Comes before the download of the state, which may take long. */
static enum exit_status check_name_is_usable(struct storage *storage, const char *path,
                                             bool replaces)
{
    uint8_t *content;
    uint64_t bytes;
    struct error error;
    const int failure = storage_read(storage, path, 0, &content, &bytes, &error);
    free(content);
    if (!replaces && (failure == 0 || failure == EISDIR))
        return print_failure(STATUS_FILE, "cannot write '%s': the file exists. --force replaces it",
                             path);
    if (failure != 0 && failure != ENOENT && storage_is_url(path))
        return print_failure(STATUS_FILE, "cannot write '%s': %s", path, error.message);
    return STATUS_DONE;
}

static void print_exported(const char *path, const char *job, uint64_t step,
                           enum file_content content)
{
    if (content == CONTENT_WEIGHTS)
        printf("%s has version %" PRIu64 " of the weights of job %s\n", path, step, job);
    else if (content == CONTENT_SUMS)
        printf("%s has the sums of round %" PRIu64 " of job %s\n", path, step, job);
    else
        printf("%s has the state of job %s after %" PRIu64 " step%s\n", path, job, step,
               text_plural(step));
}

struct export_plan {
    const struct command_line *line;
    struct storage *storage;
    const gf_checkpoint *checkpoint;
    struct checkpoint_file_options options;
    struct short_text training; /* "": the file will name none */
    bool has_overflowed;
    enum exit_status verdict; /* of the last check_may_replace() */
};

static enum exit_status check_may_replace(const struct export_plan *plan)
{
    const struct checkpoint_file_options *options = &plan->options;
    struct checkpoint_summary summary = {.is_export = true,
                                         .is_partial =
                                             options->subtree != NULL || options->is_weights_only,
                                         .content = options->content,
                                         .step = plan->checkpoint->step};
    snprintf(summary.training, sizeof summary.training, "%.31s", plan->training.text);
    if (!options->replaces)
        return STATUS_DONE;
    return replaced_file_check(plan->storage, plan->line->operands[1], &summary,
                               plan->has_overflowed);
}

/* error: why the file was not written; CODE_OK: it was. */
static enum exit_status print_result(const struct export_plan *plan, const struct error *error)
{
    const char *job = plan->line->operands[0], *path = plan->line->operands[1];
    if (error->code != CODE_OK)
        return print_failure(export_is_interrupted() ? STATUS_INTERRUPTED : STATUS_FILE,
                             "cannot write '%s': %s", path, error->message);
    if (!command_line_on(plan->line, "quiet"))
        print_exported(path, job, plan->checkpoint->step, plan->options.content);
    return STATUS_DONE;
}

static bool export_may_replace(void *context)
{
    struct export_plan *plan = context;
    plan->verdict = check_may_replace(plan);
    return plan->verdict == STATUS_DONE;
}

/* Checks the old file before and after the writing, because another export may overtake this one.
 * Returns a refusal, which is printed. *error: any other failure. */
static enum exit_status write_export(struct export_plan plan, struct error *error)
{
    plan.options.confirm = export_may_replace;
    plan.options.context = &plan;
    if (export_may_replace(&plan) && checkpoint_file_write(plan.storage, plan.line->operands[1],
                                                           plan.checkpoint, &plan.options, error))
        error->code = CODE_OK;
    return plan.verdict;
}

static enum exit_status export_from_memory(const struct export_plan *plan)
{
    struct error error = {};
    interrupt_catch(); /* so that Ctrl-C leaves no temporary file */
    const enum exit_status status = write_export(*plan, &error);
    return status == STATUS_DONE ? print_result(plan, &error) : status;
}

/* A subtree is for other programs, which have no use for the witness. */
static enum exit_status export_checkpoint(struct export_plan plan, const gf_checkpoint *checkpoint)
{
    const char *const metadata[] = {WITNESS_KEY, gf_checkpoint_witness(checkpoint), NULL};
    const bool has_witness = metadata[1] != NULL && plan.options.subtree == NULL;
    plan.checkpoint = checkpoint;
    plan.options.content = CONTENT_CHECKPOINT;
    plan.options.metadata = has_witness ? metadata : NULL;
    return export_from_memory(&plan);
}

/* Returns a failure of the pulls, which is not printed yet. After GF_OK, *status is the result. */
static gf_code export_version(struct export_plan plan, struct pulled_job *pulled,
                              gf_client **client, enum exit_status *status, gf_error *error)
{
    const struct weight_stream_args args = {.client = client,
                                            .job = pulled->job,
                                            .part = pulled->part,
                                            .nodes = pulled->gradients,
                                            .n_nodes = pulled->checkpoint.state.n_arrays,
                                            .is_interrupted = export_is_interrupted};
    struct weight_stream *stream;
    struct pinned_version pinned;
    struct error write_error = {};
    gf_code code = weight_stream_open(&stream, &args, &pinned, error);
    if (code == GF_OK)
        *status = pulled_job_resize(pulled, pinned.stored_rows, pinned.job);
    if (code == GF_OK && pulled->job->spread)
        pulled_job_note_versions(pulled, pinned.versions);
    if (code == GF_OK && *status == STATUS_DONE)
        code = weight_stream_start(stream, error);
    if (code != GF_OK || *status != STATUS_DONE) {
        weight_stream_close(stream, error);
        return code;
    }
    const struct checkpoint_source source = weight_stream_source(stream);
    plan.options.source = &source;
    pulled->checkpoint.step = pinned.version;
    plan.has_overflowed = pinned.job->has_overflowed;
    const uint32_t overflowed_node = pinned.job->overflowed_node;
    *status = write_export(plan, &write_error);
    code = weight_stream_close(stream, error);
    if (code != GF_OK || *status != STATUS_DONE)
        return code;
    if (plan.has_overflowed)
        print_failure(STATUS_DONE, "the weights of node %" PRIu32 " of job '%s' have overflowed",
                      overflowed_node, pulled->job->name);
    *status = print_result(&plan, &write_error);
    return GF_OK;
}

static enum exit_status export_weights(const struct export_plan *plan, struct pulled_job *pulled,
                                       gf_client **client)
{
    const char *job = pulled->job->name;
    enum exit_status status = STATUS_DONE;
    gf_code code = GF_STALE_ROUND;
    gf_error error;
    interrupt_catch(); /* the library's threads take no signals */
    for (int attempt = 0; attempt < ATTEMPTS_MAX && code == GF_STALE_ROUND; attempt++)
        code = export_version(*plan, pulled, client, &status, &error);
    if (code == GF_OK)
        return status;
    if (export_is_interrupted())
        return print_failure(STATUS_INTERRUPTED, "cannot export job '%s': interrupted", job);
    if (code == GF_STALE_ROUND)
        return print_failure(
            STATUS_FAILED,
            "cannot export job '%s': all %d attempts have failed. In the last one, "
            "%s. Use a more reliable link, or faster storage",
            job, ATTEMPTS_MAX, error.message);
    if (code == GF_DEADLINE_EXCEEDED && pulled->job->is_loading)
        return print_failure(
            STATUS_FAILED, "cannot export job '%s': its initial weights are not complete yet", job);
    return print_call(code, &error, NULL, "export job", job);
}

static enum exit_status export_pulled(struct export_plan plan, struct pulled_job *pulled,
                                      gf_client **client)
{
    plan.checkpoint = &pulled->checkpoint;
    plan.options.content = pulled->content;
    plan.options.metadata = pulled->metadata;
    plan.options.has_optimizers = job_has_optimizers(pulled->job);
    plan.options.takes_any_length = pulled->follows_ids;
    plan.training = pulled->training;
    if (pulled->content == CONTENT_WEIGHTS)
        return export_weights(&plan, pulled, client);
    return export_from_memory(&plan);
}

/* Returns whether the job's own server answers. An elastic job outlives a server of a list, so such
 * a server gets only a moment. */
static bool await_own_server(const struct command_line *line, gf_client *client)
{
    const char *list = command_line_text(line, "server");
    struct servers servers;
    const bool has_others = servers_read(list, &servers) == NULL && servers.n > 1;
    const gf_code code = gf_job_describe(client, line->operands[0], NULL,
                                         has_others ? RESTART_MS : GF_DEFAULT_TIMEOUT, NULL, NULL);
    return code == GF_OK || code == GF_NOT_FOUND;
}

/* Downloads the job. An elastic job sets *checkpoint, and any other job fills `pulled`. */
static enum exit_status download_job(const struct command_line *line, gf_client *client,
                                     gf_checkpoint **checkpoint, struct pulled_job *pulled)
{
    const char *job = line->operands[0], *subtree = command_line_text(line, "subtree");
    gf_error error;
    if (command_line_text(line, "part") != NULL || command_line_on(line, "weights-only"))
        return pulled_job_read(pulled, line, client);
    /* An elastic job can be on any server of the list, and only this call searches them all. */
    const bool allows_older = command_line_on(line, "allow-older");
    gf_code code = gf_checkpoint_read(client, job, subtree, allows_older, checkpoint, &error);
    if (code == GF_UNAVAILABLE) { /* the call does not wait for a server that restarts */
        if (await_own_server(line, client))
            code = gf_checkpoint_read(client, job, subtree, allows_older, checkpoint, &error);
    }
    if (code == GF_NOT_FOUND)
        return pulled_job_read(pulled, line, client);
    return print_call(code, &error, NULL, "export job", job);
}

enum exit_status export_command(const struct command_line *line)
{
    if (line->n_operands < 2)
        return print_failure(STATUS_USAGE, "FILE is missing: gradfoldctl export JOB FILE");
    const char *job = line->operands[0], *path = line->operands[1];
    gf_client *client = NULL;
    gf_checkpoint *checkpoint = NULL;
    struct pulled_job pulled = {.job = NULL};
    struct error reason;
    struct storage *storage = storage_open(
        path, &(struct storage_options){.is_cancelled = export_is_interrupted}, &reason);
    if (storage == NULL)
        return print_failure(STATUS_FILE, "cannot export job '%s': %s", job, reason.message);
    enum exit_status status = check_name_is_usable(storage, path, command_line_on(line, "force"));
    if (status == STATUS_DONE)
        status = command_connect(line, &client);
    if (status == STATUS_DONE)
        status = download_job(line, client, &checkpoint, &pulled);
    const struct export_plan plan = {
        .line = line,
        .storage = storage,
        .options = {.subtree = command_line_text(line, "subtree"),
                    .is_weights_only = command_line_on(line, "weights-only"),
                    .replaces = command_line_on(line, "force"),
                    .is_cancelled = export_is_interrupted}};
    if (pulled.content != CONTENT_WEIGHTS) { /* all else is downloaded already */
        gf_close(client);
        client = NULL;
    }
    if (status == STATUS_DONE && checkpoint != NULL)
        status = export_checkpoint(plan, checkpoint);
    else if (status == STATUS_DONE)
        status = export_pulled(plan, &pulled, &client);
    gf_close(client);
    pulled_job_free(&pulled);
    gf_checkpoint_free(checkpoint);
    storage_release(storage);
    return status;
}
