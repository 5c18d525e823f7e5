/* gradfoldctl export writes the newest checkpoint of an elastic job as .npz. The file gets its name
 * only when it is complete. */
#include <errno.h>
#include <fcntl.h>
#include <inttypes.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "checkpoint_file.h"
#include "command.h"
#include "interrupt.h"

const struct command_option export_options[] = {
    {.name = "force", .letter = 'f', .kind = OPTION_SWITCH, .help = "replace an existing file"},
    OPTION_SERVER,
    OPTION_TIMEOUT,
    OPTION_QUIET,
    OPTION_HELP,
};

/* Returns NULL, or why the checkpoint cannot be written. */
static const char *export_arrays(FILE *file, const gf_checkpoint *checkpoint)
{
    const char *wrong = checkpoint_file_write(file, checkpoint);
    if (wrong == NULL && (fflush(file) != 0 || ferror(file) || fsync(fileno(file)) != 0))
        return strerror(errno);
    return wrong;
}

static bool export_rename(const char *from, const char *to, bool replaces)
{
    if (renameat2(AT_FDCWD, from, AT_FDCWD, to, replaces ? 0 : RENAME_NOREPLACE) == 0)
        return true;
    return errno == EINVAL && link(from, to) == 0; /* NFS has no RENAME_NOREPLACE */
}

static enum exit_status export_file(const gf_checkpoint *checkpoint, const char *path,
                                    bool replaces)
{
    char *temporary;
    if (asprintf(&temporary, "%s.%ld.tmp", path, (long)getpid()) < 0)
        return print_no_memory();
    interrupt_catch(); /* so that Ctrl-C leaves no temporary file */
    FILE *file = fopen(temporary, "wxe");
    const char *wrong = file == NULL ? strerror(errno) : export_arrays(file, checkpoint);
    if (file != NULL && fclose(file) != 0 && wrong == NULL)
        wrong = strerror(errno);
    const bool is_interrupted = interrupt_wait(-1, 0) < 0;
    if (wrong == NULL && !is_interrupted && !export_rename(temporary, path, replaces))
        wrong = strerror(errno);
    if (file != NULL)
        unlink(temporary);
    free(temporary);
    if (wrong != NULL)
        return print_failure(STATUS_FILE, "cannot write '%s': %s", path, wrong);
    return is_interrupted ? STATUS_INTERRUPTED : STATUS_DONE;
}

enum exit_status export_command(const struct command_line *line)
{
    if (line->n_operands < 2)
        return print_failure(STATUS_USAGE, "FILE is missing: gradfoldctl export JOB FILE");
    const char *job = line->operands[0], *path = line->operands[1];
    const bool replaces = command_line_on(line, "force");
    if (!replaces && access(path, F_OK) == 0)
        return print_failure(STATUS_FILE, "cannot write '%s': the file exists. --force replaces it",
                             path);
    gf_client *client = NULL;
    gf_checkpoint *checkpoint = NULL;
    gf_error error;
    enum exit_status status = command_connect(command_line_text(line, "server"), line, &client);
    if (status == STATUS_DONE)
        status = print_call(gf_checkpoint_read(client, job, &checkpoint, &error), &error, NULL,
                            "export job", job);
    gf_close(client);
    if (status == STATUS_DONE)
        status = export_file(checkpoint, path, replaces);
    if (status == STATUS_DONE && !command_line_on(line, "quiet"))
        printf("%s has the state of job %s after %" PRIu64 " step%s\n", path, job, checkpoint->step,
               text_plural(checkpoint->step));
    gf_checkpoint_free(checkpoint);
    return status;
}
