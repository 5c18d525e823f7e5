/* Passes a command with all its arguments to the Python of the active environment. Such commands
 * and their options are in client/python/gradfold/_launcher. */
#include <errno.h>
#include <libgen.h>
#include <limits.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

#include "command.h"

/* Files in the current directory must not replace modules of the launcher, so "" leaves sys.path.
 * sys.argv[0] becomes the path of this program. */
static const char python_text[] =
    "import sys\n"
    "sys.path[:] = filter(None, sys.path)\n"
    "del sys.argv[0]\n"
    "try: from gradfold._launcher.cli import main\n"
    "except ImportError as error: sys.exit(\n"
    "    f'gradfold {sys.argv[1]}: cannot load the package gradfold in '\n"
    "    f\"'{sys.executable}': {error}. \"\n"
    "    'Activate the environment of your script, and install gradfold there with pip')\n"
    "sys.exit(main(sys.argv[1:]))";

/* Returns the Python of the activated virtual environment, else of the one that contains this
 * program, else the first one in PATH. */
static const char *find_python(const char *self, char path[static PATH_MAX])
{
    char copy[PATH_MAX];
    const char *active = getenv("VIRTUAL_ENV");
    if (active != NULL && active[0] != '\0') {
        snprintf(path, PATH_MAX, "%s/bin/python3", active);
        return path;
    }
    snprintf(copy, sizeof copy, "%s", self);
    const char *directory = dirname(copy);
    snprintf(path, PATH_MAX, "%s/../pyvenv.cfg", directory);
    if (access(path, F_OK) != 0)
        return "python3";
    snprintf(path, PATH_MAX, "%s/python3", directory);
    return path;
}

enum exit_status python_command(const char *name, int argc, char **argv)
{
    char self[PATH_MAX] = "", path[PATH_MAX];
    print_errors_of(name);
    if (readlink("/proc/self/exe", self, sizeof self - 1) < 0)
        return print_failure(STATUS_FAILED, "cannot read '/proc/self/exe': %s", strerror(errno));
    const char *first[] = {find_python(self, path), "-c", python_text, self, name};
    const size_t argv_bytes = (size_t)argc * sizeof *argv;
    char **arguments = calloc(1, sizeof first + argv_bytes + sizeof *arguments);
    if (arguments == NULL)
        return print_no_memory();
    memcpy(arguments, first, sizeof first);
    memcpy(arguments + sizeof first / sizeof *first, argv, argv_bytes);
    execvp(arguments[0], arguments);
    print_failure(STATUS_FAILED, "cannot start '%s': %s", first[0], strerror(errno));
    print_hint("activate the Python environment of your script");
    free(arguments);
    return STATUS_FAILED;
}
