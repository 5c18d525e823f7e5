#include "replaced_file.h"

#include <inttypes.h>
#include <string.h>

/* After a total loss, an engine starts the workers again, and they begin a new training at step 0.
 * Or the weights overflow. The next regular export would then replace the only good copy. */
enum exit_status replaced_file_check(struct storage *storage, const char *path,
                                     const struct checkpoint_summary *next, bool has_overflowed)
{
    struct checkpoint_summary file;
    struct error error;
    if (!checkpoint_file_summarize(storage, path, &file, &error))
        return print_failure(STATUS_FILE, "cannot replace '%s': its step cannot be read: %s", path,
                             error.message);
    if (!file.is_export)
        return STATUS_DONE;
    const char *counter = file_content_counter(file.content);
    const bool is_backup = file.content != CONTENT_SUMS && !file.is_partial;
    const char *advice = is_backup ? "Import the file, or remove it" : "Remove the file";
    const bool names_training = file.training[0] != '\0'; /* files up to 0.19.0 do not */
    if (names_training && strcmp(file.training, next->training) != 0)
        return print_failure(STATUS_FILE,
                             "cannot replace '%s': it has %s %" PRIu64
                             " of a different training. %s if you do not need it",
                             path, counter, file.step, advice);
    if (file.step > next->step)
        return print_failure(STATUS_FILE,
                             "cannot replace '%s': it has %s %" PRIu64
                             ", and the job has only %s %" PRIu64 ". %s if you do not need it",
                             path, counter, file.step, file_content_counter(next->content),
                             next->step, advice);
    if (has_overflowed)
        return print_failure(STATUS_FILE,
                             "cannot replace '%s': the job's weights have overflowed, and the file "
                             "has %s %" PRIu64 ". To keep both, choose a different name",
                             path, counter, file.step);
    if (is_backup && next->is_partial)
        return print_failure(STATUS_FILE,
                             "cannot replace '%s': it is a backup, and a file of --weights-only or "
                             "--subtree cannot be imported. Choose a different name",
                             path);
    return STATUS_DONE;
}
