#include "elastic/job/worker_report.h"

#include <fcntl.h>
#include <limits.h>
#include <stdio.h>
#include <stdlib.h>
#include <unistd.h>

#include "base/settings.h"

void worker_report_joined(void)
{
    const char *directory = setting_text(SETTING_WORKER_REPORTS);
    const char *number = setting_text(SETTING_WORKER_NUMBER);
    if (directory == NULL || number == NULL)
        return;
    char path[PATH_MAX];
    const int length = snprintf(path, sizeof path, "%s/%s.joined", directory, number);
    if (length < 0 || (size_t)length >= sizeof path)
        return;
    /* Without the report, this worker still trains, and the command logs that it waits. */
    const int fd = open(path, O_WRONLY | O_CREAT | O_CLOEXEC, 0600);
    if (fd >= 0)
        close(fd);
}
