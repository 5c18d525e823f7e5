#include "folder.h"

#include <dirent.h>
#include <fcntl.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <unistd.h>

int folder_setup(void **state)
{
    struct folder *f = calloc(1, sizeof *f);
    snprintf(f->path, sizeof f->path, "/dev/shm/gradfold-test-XXXXXX");
    if (mkdtemp(f->path) == NULL)
        return -1;
    f->fd = open(f->path, O_RDONLY | O_DIRECTORY);
    *state = f;
    return f->fd < 0;
}

int folder_teardown(void **state)
{
    struct folder *f = *state;
    DIR *names = fdopendir(f->fd);
    for (const struct dirent *file; (file = readdir(names)) != NULL;)
        unlinkat(f->fd, file->d_name, 0);
    closedir(names);
    rmdir(f->path);
    free(f);
    return 0;
}

void sample_records(struct record records[SAMPLES], struct list *all, uint64_t job)
{
    static const uint64_t shape[] = {SAMPLE_ELEMENTS};
    static const struct node_spec node = {
        .name = "w", .dtype = DTYPE_F32, .shape = shape, .ndim = 1, .requires_grad = true};
    static char names[2][8];
    static struct part_spec specs[2];
    static float body[SAMPLE_ELEMENTS], sums[SAMPLE_ELEMENTS];
    static const struct term term = {.dtype = DTYPE_F32};
    static const struct node_sum sum = {.contributions = 1};
    struct part_spec *spec = &specs[job % 2];
    snprintf(names[job % 2], sizeof names[0], "job%u", (unsigned)job);
    *spec = (struct part_spec){.job = names[job % 2],
                               .name = "",
                               .nodes = &node,
                               .n_nodes = 1,
                               .round_bytes = SAMPLE_ROUND_BYTES,
                               .rules.world_size = 1,
                               .rules.reduction = 1,
                               .rules.accumulation = 1,
                               .rules.non_finite = 1,
                               .rules.retain_rounds = 1,
                               .rules.durability = DURABILITY_SERVER};
    for (unsigned i = 0; i < SAMPLE_ELEMENTS; i++) {
        body[i] = (float)i;
        sums[i] = (float)(i + job);
    }
    struct record push = {
        .kind = RECORD_PUSH,
        .push = {.key = {.sequence = 7, .digest = {.body_bytes = sizeof body, .weight = 1}},
                 .terms = &term,
                 .n_terms = 1,
                 .body = (unsigned char *)body}};
    records[0] = (struct record){.kind = RECORD_PART, .spec = spec};
    records[1] = push;
    records[1].push.key.digest.final = true;
    records[2] = (struct record){.kind = RECORD_CLOSING};
    records[3] = (struct record){
        .kind = RECORD_SUMS,
        .sums = {.data = (unsigned char *)sums, .bytes = sizeof sums, .nodes = &sum, .n_nodes = 1}};
    records[4] = push;
    records[4].round = 1;
    records[5] = push;
    records[5].round = 1;
    records[5].push.key.sequence = 8;
    list_init(all);
    for (unsigned i = 0; i < SAMPLES; i++) {
        records[i].part = job;
        list_append(all, &records[i].link);
    }
}
