#include "elastic/job/tombstone_list.h"

#include <string.h>
#include <sys/param.h>

enum run_fate tombstone_list_find(const struct tombstone_list *list, uint64_t run)
{
    for (size_t i = 0; i < list->n; i++)
        if (list->all[i].run == run)
            return list->all[i].fate;
    return RUN_LIVES;
}

void tombstone_list_add(struct tombstone_list *list, uint64_t run, enum run_fate fate)
{
    if (run == 0 || tombstone_list_find(list, run) != RUN_LIVES)
        return;
    list->n = MIN(list->n + 1, TOMBSTONES_MAX);
    memmove(list->all + 1, list->all, (list->n - 1) * sizeof *list->all);
    list->all[0] = (struct ended_run){run, fate};
}

size_t tombstone_list_runs(const struct tombstone_list *list, enum run_fate fate,
                           uint64_t runs[static TOMBSTONES_MAX])
{
    size_t n = 0;
    for (size_t i = 0; i < list->n; i++)
        if (list->all[i].fate == fate)
            runs[n++] = list->all[i].run;
    return n;
}
