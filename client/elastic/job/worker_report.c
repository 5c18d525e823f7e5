#include "elastic/job/worker_report.h"

#include <stdio.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include "base/settings.h"

void worker_report_joined(void)
{
    const char *directory = setting_text(SETTING_WORKER_REPORTS);
    const char *number = setting_text(SETTING_WORKER_NUMBER);
    if (directory == NULL || number == NULL)
        return;
    struct sockaddr_un address = {.sun_family = AF_UNIX};
    char line[64];
    const int path_bytes =
        snprintf(address.sun_path, sizeof address.sun_path, "%s/socket", directory);
    const int line_bytes = snprintf(line, sizeof line, "[\"%.20s\",\"joined\",null]\n", number);
    const int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
    /* Without the report, this worker still trains, and the command logs that it waits. */
    if (fd < 0)
        return;
    if ((size_t)path_bytes < sizeof address.sun_path &&
        connect(fd, (const struct sockaddr *)&address, sizeof address) == 0)
        (void)!send(fd, line, (size_t)line_bytes, MSG_NOSIGNAL);
    close(fd);
}
