/* Tests elastic/step/step.c, recovery.c, failover.c, elastic/servers/placement.c, path_times.c,
 * elastic/job/times.c, elastic/state/result.c, elastic/member.c, roster.c, server_choice.c. */
/* Plays simulated histories of elastic jobs. world.h describes the simulation. */
#include <getopt.h>
#include <inttypes.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/resource.h>
#include <sys/wait.h>
#include <unistd.h>

#include "world.h"

enum {
    USUAL_SEEDS = 30,
    HISTORY_SECONDS_MAX = 60
};

static const char usage[] =
    "usage: test_elastic_sim [--seeds N] [--from N] [--stride N] [--seed N] [--keep-going]\n"
    "\n"
    "Plays random histories of workers and servers. Prints the seed of a history that fails.\n"
    "\n"
    "  --seeds N      number of histories (default 30)\n"
    "  --from N       first seed (default 1)\n"
    "  --stride N     distance between the seeds (default 1)\n"
    "  --seed N       play only the history of this seed, without fork(), and print its story\n"
    "  --keep-going   do not stop at the first failure\n";

static bool passes(uint64_t seed)
{
    int status;
    fflush(stdout);
    const pid_t child = fork();
    if (child == 0) {
        /* Ends a history that never ends. CPU time does not depend on the host's load. */
        const struct rlimit seconds = {HISTORY_SECONDS_MAX, HISTORY_SECONDS_MAX + 1};
        must(setrlimit(RLIMIT_CPU, &seconds) == 0);
        alarm(10 * HISTORY_SECONDS_MAX); /* a deadlock uses no CPU time */
        chronicle_play(seed, false);
    }
    must(child > 0 && waitpid(child, &status, 0) == child);
    if (WIFSIGNALED(status))
        printf("seed %" PRIu64 ": %s\n", seed, strsignal(WTERMSIG(status)));
    return status == 0;
}

int main(int argc, char **argv)
{
    static const struct option options[] = {
        {"seeds", required_argument, NULL, 'n'},  {"from", required_argument, NULL, 'f'},
        {"stride", required_argument, NULL, 'd'}, {"seed", required_argument, NULL, 's'},
        {"keep-going", no_argument, NULL, 'k'},   {NULL, 0, NULL, 0}};
    uint64_t seeds = USUAL_SEEDS, from = 1, stride = 1, played = 0, failed = 0;
    bool keeps_going = false;
    for (int option; (option = getopt_long(argc, argv, "", options, NULL)) != -1;) {
        if (option == 'n') {
            seeds = strtoull(optarg, NULL, 10);
        } else if (option == 'f') {
            from = strtoull(optarg, NULL, 10);
        } else if (option == 'd') {
            stride = strtoull(optarg, NULL, 10);
        } else if (option == 's') {
            chronicle_play(strtoull(optarg, NULL, 10), true);
        } else if (option == 'k') {
            keeps_going = true;
        } else {
            fputs(usage, stderr);
            return 2;
        }
    }
    while (played < seeds && (failed == 0 || keeps_going))
        failed += !passes(from + stride * played++);
    printf("%" PRIu64 " passed, %" PRIu64 " failed\n", played - failed, failed);
    return failed > 0;
}
