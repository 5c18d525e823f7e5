#include "checkpoint_file.h"

#include <stdlib.h>
#include <string.h>

#include "npz.h"

static const char *const entry_names[] = {STEP_ENTRY, TREE_ENTRY, BFLOAT16_ENTRY, UNTYPED_ENTRY};
enum {
    ENTRY_COUNT = sizeof entry_names / sizeof *entry_names
};
#define BYTES_TYPESTR "|u1"

/* Returns how many "_" follow the name of an entry in `name`. -1: `name` has a different form. */
static long underscores_after_entry(const char *name)
{
    for (size_t i = 0; i < ENTRY_COUNT; i++) {
        if (strncmp(name, entry_names[i], strlen(entry_names[i])) != 0)
            continue;
        const char *rest = name + strlen(entry_names[i]);
        return rest[strspn(rest, "_")] == '\0' ? (long)strlen(rest) : -1;
    }
    return -1;
}

/* -- Writing -- */

struct name_list {
    char *names;
    uint64_t bytes;
};

static bool name_list_add(struct name_list *list, const char *name)
{
    char *names = realloc(list->names, list->bytes + strlen(name) + 1);
    if (names == NULL)
        return false;
    memcpy(names + list->bytes, name, strlen(name) + 1);
    list->names = names;
    list->bytes += strlen(name) + 1;
    return true;
}

static gf_array bytes_entry(const char *name, const char *data, const uint64_t *bytes)
{
    return (gf_array){.name = name,
                      .shape = bytes,
                      .ndim = 1,
                      .data = (void *)(uintptr_t)data,
                      .typestr = BYTES_TYPESTR,
                      .item_bytes = 1};
}

/* arrays: those of the state with their names in the file, and room for the entries. */
static const char *write_with_entries(FILE *file, const gf_checkpoint *checkpoint, gf_array *arrays)
{
    const char *tree = checkpoint->state.tree_definition;
    const uint64_t tree_bytes = strlen(tree);
    uint64_t step = checkpoint->step;
    struct name_list bfloat16 = {0}, untyped = {0};
    size_t n = checkpoint->state.n_arrays;
    bool has_memory = true;
    for (size_t i = 0; has_memory && i < n; i++) {
        if (arrays[i].dtype == GF_BF16)
            has_memory = name_list_add(&bfloat16, arrays[i].name);
        else if (arrays[i].dtype == 0 && npy_dtype(arrays[i].typestr) != 0)
            has_memory = name_list_add(&untyped, arrays[i].name);
    }
    arrays[n++] = (gf_array){.name = STEP_ENTRY, .dtype = GF_I64, .data = &step};
    arrays[n++] = bytes_entry(TREE_ENTRY, tree, &tree_bytes);
    if (bfloat16.bytes > 0)
        arrays[n++] = bytes_entry(BFLOAT16_ENTRY, bfloat16.names, &bfloat16.bytes);
    if (untyped.bytes > 0)
        arrays[n++] = bytes_entry(UNTYPED_ENTRY, untyped.names, &untyped.bytes);
    const char *wrong = has_memory ? npz_write(file, arrays, n) : "no memory";
    free(bfloat16.names);
    free(untyped.names);
    return wrong;
}

const char *checkpoint_file_write(FILE *file, const gf_checkpoint *checkpoint)
{
    const gf_state *state = &checkpoint->state;
    gf_array *arrays = calloc(state->n_arrays + ENTRY_COUNT, sizeof *arrays);
    size_t n = 0;
    if (arrays == NULL)
        return "no memory";
    for (; n < state->n_arrays; n++) {
        const char *own = state->arrays[n].name;
        char *name;
        if (asprintf(&name, "%s%s", own, underscores_after_entry(own) >= 0 ? "_" : "") < 0)
            break;
        arrays[n] = state->arrays[n];
        arrays[n].name = name;
    }
    const char *wrong =
        n == state->n_arrays ? write_with_entries(file, checkpoint, arrays) : "no memory";
    for (size_t i = 0; i < n; i++)
        free((void *)(uintptr_t)arrays[i].name);
    free(arrays);
    return wrong;
}

/* -- Reading -- */

static int compare_array_names(const void *a, const void *b)
{
    return strcmp((*(gf_array *const *)a)->name, (*(gf_array *const *)b)->name);
}

/* sorted: all arrays of the file, by name. NULL: the file has no such array. */
static gf_array *find_by_name(const struct npz *npz, gf_array **sorted, const char *name)
{
    const gf_array *key = &(gf_array){.name = name};
    gf_array **match = bsearch(&key, sorted, npz->n_arrays, sizeof *sorted, compare_array_names);
    return match != NULL ? *match : NULL;
}

static bool check_bytes_entry(struct npz *npz, const gf_array *entry)
{
    return (entry->ndim == 1 && strcmp(entry->typestr, BYTES_TYPESTR) == 0) ||
           npz_fail(npz, "the array '%s' must be a vector of uint8", entry->name);
}

static bool read_step_entry(struct checkpoint_file *file, const gf_array *entry)
{
    int64_t step = -1;
    if (entry == NULL)
        return npz_fail(&file->npz, "the array '" STEP_ENTRY "' is missing. If you change an "
                                    "exported file, keep all its arrays");
    if (entry->dtype == GF_I64 && entry->ndim == 0)
        memcpy(&step, entry->data, sizeof step);
    file->checkpoint.step = (uint64_t)step;
    return step >= 0 ||
           npz_fail(&file->npz, "the array '" STEP_ENTRY "' must be one int64 of at least 0");
}

static bool read_tree_entry(struct checkpoint_file *file, const gf_array *entry)
{
    if (entry == NULL)
        return true;
    if (!check_bytes_entry(&file->npz, entry))
        return false;
    if (memchr(entry->data, '\0', entry->shape[0]) != NULL)
        return npz_fail(&file->npz, "the array '" TREE_ENTRY "' has a zero byte");
    file->checkpoint.state.tree_definition = strndup(entry->data, entry->shape[0]);
    return file->checkpoint.state.tree_definition != NULL || npz_fail(&file->npz, "no memory");
}

/* Gives `dtype` to each array that the entry `list_name` names. */
static bool read_name_list(struct npz *npz, gf_array **sorted, const char *list_name,
                           gf_dtype dtype)
{
    const gf_array *list = find_by_name(npz, sorted, list_name);
    if (list == NULL)
        return true;
    if (!check_bytes_entry(npz, list))
        return false;
    const char *name = list->data, *end = name + list->shape[0];
    if (name < end && end[-1] != '\0')
        return npz_fail(npz, "the array '%s' must end with a zero byte", list_name);
    for (; name < end; name += strlen(name) + 1) {
        gf_array *array = find_by_name(npz, sorted, name);
        if (array == NULL)
            return npz_fail(npz, "the array '%.200s' is missing, but '%s' names it", name,
                            list_name);
        if (dtype == GF_BF16 && strcmp(array->typestr, "<u2") != 0)
            return npz_fail(npz, "the array '%.200s' is bfloat16, so save its bits as uint16",
                            name);
        array->dtype = dtype;
    }
    return true;
}

static bool read_entries(struct checkpoint_file *file, gf_array **sorted)
{
    struct npz *npz = &file->npz;
    for (size_t i = 0; i < npz->n_arrays; i++) {
        npz->arrays[i].dtype = npy_dtype(npz->arrays[i].typestr);
        sorted[i] = &npz->arrays[i];
    }
    qsort(sorted, npz->n_arrays, sizeof *sorted, compare_array_names);
    for (size_t i = 1; i < npz->n_arrays; i++)
        if (strcmp(sorted[i - 1]->name, sorted[i]->name) == 0)
            return npz_fail(npz, "two arrays have the name '%.200s'", sorted[i]->name);
    return read_step_entry(file, find_by_name(npz, sorted, STEP_ENTRY)) &&
           read_tree_entry(file, find_by_name(npz, sorted, TREE_ENTRY)) &&
           read_name_list(npz, sorted, BFLOAT16_ENTRY, GF_BF16) &&
           read_name_list(npz, sorted, UNTYPED_ENTRY, 0);
}

bool checkpoint_file_read(struct checkpoint_file *file, const char *path)
{
    struct npz *npz = &file->npz;
    gf_state *state = &file->checkpoint.state;
    file->checkpoint = (gf_checkpoint){0};
    if (!npz_read(npz, path))
        return false;
    gf_array *arrays = calloc(npz->n_arrays + 1, sizeof *arrays);
    gf_array **sorted = calloc(npz->n_arrays + 1, sizeof *sorted);
    state->arrays = arrays;
    const bool is_valid =
        arrays != NULL && sorted != NULL ? read_entries(file, sorted) : npz_fail(npz, "no memory");
    free(sorted);
    for (size_t i = 0; is_valid && i < npz->n_arrays; i++) {
        char *name = (char *)(uintptr_t)npz->arrays[i].name;
        const long underscores = underscores_after_entry(name);
        if (underscores > 0)
            name[strlen(name) - 1] = '\0';
        if (underscores != 0)
            arrays[state->n_arrays++] = npz->arrays[i];
    }
    return is_valid;
}

void checkpoint_file_free(struct checkpoint_file *file)
{
    free((void *)(uintptr_t)file->checkpoint.state.arrays);
    free((void *)(uintptr_t)file->checkpoint.state.tree_definition);
    npz_free(&file->npz);
}
