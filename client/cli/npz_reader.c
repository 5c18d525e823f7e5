/* A zip file is read from its end:
 *
 * 1. The end record tells where the directory is. A truncated file has no end record. If a number
 *    is too large for that record, a second one of the format zip64 stands before it.
 * 2. The directory has the name, size, checksum and offset of each entry.
 * 3. An entry begins with a header of its own. Only the length of that header is used, because a
 *    writer that cannot seek leaves its numbers empty.
 * 4. The content of an entry is a .npy: a dict in the syntax of Python, and then the data. */
#include "npz_reader.h"

#include <errno.h>
#include <fcntl.h>
#include <stdarg.h>
#include <stdlib.h>
#include <string.h>
#include <sys/stat.h>
#include <unistd.h>

#include "base/checked.h"
#include "base/utf8.h"
#include "crc32.h"
#include "npz.h"

enum {
    ZIP_END_BYTES = 22, /* without the comment */
    ZIP64_LOCATOR_BYTES = 20,
    ZIP64_FIELD_ID = 1,
    ZIP_RECORD_BYTES_MIN = 46, /* of an entry in the directory */
    ZIP_ENCRYPTED = 1 << 0,
    NPY_TYPESTR_MAX = 15,
    NPY_DIMENSIONS_MAX = 64,
    NPY_TEXT_MAX = 4096
};
#define DIRECTORY_IS_DAMAGED "the directory of the zip file is damaged"

bool npz_fail(struct npz *npz, const char *format, ...)
{
    va_list args;
    va_start(args, format);
    vsnprintf(npz->error, sizeof npz->error, format, args);
    va_end(args);
    utf8_clean(npz->error);
    return false;
}

/* -- Bytes with bounds -- */

struct span {
    uint8_t *at;
    uint64_t left;
    bool is_wrong; /* a read went past the end, or a signature was missing; later reads give 0 */
};

static struct span span_take(struct span *span, uint64_t bytes)
{
    span->is_wrong |= bytes > span->left;
    if (span->is_wrong)
        return (struct span){.is_wrong = true};
    span->at += bytes;
    span->left -= bytes;
    return (struct span){.at = span->at - bytes, .left = bytes};
}

static uint64_t span_number(struct span *span, uint64_t bytes)
{
    const struct span digits = span_take(span, bytes);
    uint64_t number = 0;
    for (uint64_t i = 0; i < digits.left; i++)
        number |= (uint64_t)digits.at[i] << 8 * i;
    return number;
}

static bool span_expect(struct span *span, const char *signature)
{
    const struct span taken = span_take(span, strlen(signature));
    span->is_wrong = taken.is_wrong || memcmp(taken.at, signature, taken.left) != 0;
    return !span->is_wrong;
}

static struct span span_from(const struct npz *npz, uint64_t offset)
{
    struct span span = {.at = npz->content, .left = npz->content_bytes};
    span_take(&span, offset);
    return span;
}

/* -- .npy -- */

/* Skips spaces, and then `word` if the text continues with it. */
static bool npy_accept(const char **text, const char *word)
{
    *text += strspn(*text, " \n");
    if (strncmp(*text, word, strlen(word)) != 0)
        return false;
    *text += strlen(word);
    return true;
}

/* text: what follows the "(" of the shape, such as "2, 3), }". */
static bool npy_parse_shape(const char *text, uint64_t shape[static NPY_DIMENSIONS_MAX],
                            size_t *ndim)
{
    for (*ndim = 0; !npy_accept(&text, ")"); ++*ndim) {
        char *end;
        if (*ndim == NPY_DIMENSIONS_MAX || *text < '0' || *text > '9')
            return false;
        shape[*ndim] = strtoull(text, &end, 10);
        if (shape[*ndim] > INT64_MAX)
            return false;
        text = end;
        npy_accept(&text, ",");
    }
    npy_accept(&text, ",");
    return npy_accept(&text, "}");
}

/* Step 4 at the top of this file. Sets all of the array but its name. */
static bool npy_parse(struct npz *npz, struct span content, gf_array *array)
{
    char header[NPY_TEXT_MAX] = "", typestr[NPY_TYPESTR_MAX + 1] = "";
    uint64_t shape[NPY_DIMENSIONS_MAX];
    const char *name = array->name, *text = header;
    int type_end = 0;
    span_expect(&content, "\x93NUMPY");
    const uint64_t version = span_number(&content, 2);
    const struct span dict = span_take(&content, span_number(&content, version == 1 ? 2 : 4));
    if (!dict.is_wrong && version >= 1 && version <= 3 && dict.left < sizeof header)
        memcpy(header, dict.at, dict.left);
    if (!npy_accept(&text, "{'descr':"))
        return npz_fail(npz, "the array '%.200s' has no valid .npy header", name);
    (void)!sscanf(text, " '%15[^']',%n", typestr, &type_end);
    if (type_end == 0 || !npy_item_bytes(typestr, &array->item_bytes))
        return npz_fail(npz,
                        "the array '%.200s' has a type that a state cannot have, such as objects "
                        "or records",
                        name);
    text += type_end;
    if (npy_accept(&text, "'fortran_order': True"))
        return npz_fail(
            npz, "the array '%.200s' is in Fortran order. Save numpy.ascontiguousarray() of it",
            name);
    if (!npy_accept(&text, "'fortran_order': False, 'shape': (") ||
        !npy_parse_shape(text, shape, &array->ndim))
        return npz_fail(npz, "the array '%.200s' has no valid .npy header", name);

    uint64_t bytes = array->item_bytes;
    bool fits = true;
    for (size_t d = 0; fits && d < array->ndim; d++)
        fits = checked_mul(bytes, shape[d], &bytes);
    if (!fits || bytes != content.left)
        return npz_fail(npz, "the size of the array '%.200s' does not fit its shape", name);
    uint64_t *own_shape = calloc(array->ndim + 1, sizeof *shape);
    array->shape = own_shape;
    array->typestr = strdup(typestr);
    array->data = content.at;
    if (own_shape == NULL || array->typestr == NULL)
        return npz_fail(npz, "no memory");
    memcpy(own_shape, shape, array->ndim * sizeof *shape);
    return true;
}

/* -- zip -- */

struct zip_record {
    struct span name;
    uint64_t flags, method, crc, stored_bytes, bytes, offset;
};

/* Step 1 at the top of this file. */
static bool zip_find_directory(struct npz *npz, struct span *directory, uint64_t *n_entries)
{
    struct span end = {.is_wrong = true};
    uint64_t offset = 0;
    for (uint64_t comment = 0;
         end.is_wrong && comment <= UINT16_MAX && comment + ZIP_END_BYTES <= npz->content_bytes;
         comment++) {
        offset = npz->content_bytes - ZIP_END_BYTES - comment;
        end = span_from(npz, offset);
        span_expect(&end, "PK\5\6");
    }
    if (end.is_wrong)
        return npz_fail(npz, "the file is truncated, or is no .npz file");
    struct span locator = span_from(npz, offset - ZIP64_LOCATOR_BYTES);
    const bool is_zip64 = span_expect(&locator, "PK\6\7");
    if (is_zip64) {
        span_take(&locator, 4); /* the disk */
        end = span_from(npz, span_number(&locator, 8));
        span_expect(&end, "PK\6\6");
    }
    span_take(&end, is_zip64 ? 28 : 6); /* versions and disks */
    *n_entries = span_number(&end, is_zip64 ? 8 : 2);
    const uint64_t bytes = span_number(&end, is_zip64 ? 8 : 4);
    struct span rest = span_from(npz, span_number(&end, is_zip64 ? 8 : 4));
    *directory = span_take(&rest, bytes);
    if (end.is_wrong || directory->is_wrong || *n_entries > bytes / ZIP_RECORD_BYTES_MIN)
        return npz_fail(npz, DIRECTORY_IS_DAMAGED);
    return true;
}

/* The field of zip64 has those numbers that are UINT32_MAX in the record. */
static bool zip_parse_extra(struct span extra, struct zip_record *record)
{
    uint64_t *const numbers[] = {&record->bytes, &record->stored_bytes, &record->offset};
    while (!extra.is_wrong && extra.left > 0) {
        const uint64_t id = span_number(&extra, 2);
        struct span field = span_take(&extra, span_number(&extra, 2));
        for (size_t i = 0; id == ZIP64_FIELD_ID && i < sizeof numbers / sizeof *numbers; i++)
            if (*numbers[i] == UINT32_MAX)
                *numbers[i] = span_number(&field, 8);
        extra.is_wrong |= field.is_wrong;
    }
    return !extra.is_wrong;
}

/* Step 2 at the top of this file. */
static bool zip_parse_record(struct span *directory, struct zip_record *record)
{
    span_expect(directory, "PK\1\2");
    span_take(directory, 4); /* versions */
    record->flags = span_number(directory, 2);
    record->method = span_number(directory, 2);
    span_take(directory, 4); /* time and date */
    record->crc = span_number(directory, 4);
    record->stored_bytes = span_number(directory, 4);
    record->bytes = span_number(directory, 4);
    const uint64_t name_bytes = span_number(directory, 2);
    const uint64_t extra_bytes = span_number(directory, 2);
    const uint64_t comment_bytes = span_number(directory, 2);
    span_take(directory, 8); /* disk and attributes */
    record->offset = span_number(directory, 4);
    record->name = span_take(directory, name_bytes);
    const struct span extra = span_take(directory, extra_bytes);
    span_take(directory, comment_bytes);
    return !directory->is_wrong && zip_parse_extra(extra, record);
}

/* Step 3 at the top of this file. No checksum covers a name, so its two copies are compared. */
static struct span zip_content(const struct npz *npz, const struct zip_record *record,
                               const char *name)
{
    struct span entry = span_from(npz, record->offset);
    span_expect(&entry, "PK\3\4");
    span_take(&entry, 22);
    entry.is_wrong |= span_number(&entry, 2) != strlen(name);
    const uint64_t extra_bytes = span_number(&entry, 2);
    span_expect(&entry, name);
    span_take(&entry, extra_bytes);
    return span_take(&entry, record->bytes);
}

static bool npz_parse_entry(struct npz *npz, const struct zip_record *record,
                            const uint32_t crc_table[static 256], gf_array *array)
{
    char *name = strndup((const char *)record->name.at, record->name.left);
    if (name == NULL)
        return npz_fail(npz, "no memory");
    array->name = name;
    char *suffix = strrchr(name, '.');
    if (suffix == NULL || strcmp(suffix, NPY_SUFFIX) != 0)
        return npz_fail(npz, "the entry '%.200s' is no " NPY_SUFFIX " file", name);
    const struct span content = zip_content(npz, record, name);
    *suffix = '\0';
    if (record->flags & ZIP_ENCRYPTED)
        return npz_fail(npz, "the array '%.200s' is encrypted", name);
    if (record->method != 0)
        return npz_fail(npz,
                        "the array '%.200s' is compressed. Write the file with numpy.savez(), not "
                        "with numpy.savez_compressed()",
                        name);
    if (content.is_wrong || record->stored_bytes != record->bytes)
        return npz_fail(npz, "the zip header of the array '%.200s' is damaged", name);
    if (crc32_add(crc_table, 0, content.at, content.left) != record->crc)
        return npz_fail(npz, "the array '%.200s' is damaged: its checksum is wrong", name);
    return npy_parse(npz, content, array);
}

/* -- The file -- */

static bool npz_load_content(struct npz *npz, int fd)
{
    struct stat status;
    if (fstat(fd, &status) != 0)
        return npz_fail(npz, "%s", strerror(errno));
    if (!S_ISREG(status.st_mode))
        return npz_fail(npz, "it is no regular file");
    const uint64_t bytes = (uint64_t)status.st_size;
    npz->content = malloc(bytes + 1);
    if (npz->content == NULL)
        return npz_fail(npz, "no memory");
    while (npz->content_bytes < bytes) {
        const ssize_t n = read(fd, npz->content + npz->content_bytes, bytes - npz->content_bytes);
        if (n <= 0)
            return npz_fail(npz, "%s", n < 0 ? strerror(errno) : "the file has become shorter");
        npz->content_bytes += (uint64_t)n;
    }
    return true;
}

bool npz_read(struct npz *npz, const char *path)
{
    struct span directory = {0};
    uint64_t n_entries = 0;
    uint32_t crc_table[256];
    *npz = (struct npz){0};
    const int fd = open(path, O_RDONLY | O_CLOEXEC | O_NONBLOCK); /* a FIFO would block */
    if (fd < 0)
        return npz_fail(npz, "%s", strerror(errno));
    const bool is_loaded = npz_load_content(npz, fd);
    close(fd);
    if (!is_loaded || !zip_find_directory(npz, &directory, &n_entries))
        return false;
    npz->arrays = calloc(n_entries + 1, sizeof *npz->arrays);
    if (npz->arrays == NULL)
        return npz_fail(npz, "no memory");
    crc32_fill_table(crc_table);
    /* With entries that overlap, a small file could describe a state of any size. */
    uint64_t unused_bytes = npz->content_bytes;
    while (npz->n_arrays < n_entries) {
        struct zip_record record;
        if (!zip_parse_record(&directory, &record) || record.stored_bytes > unused_bytes)
            return npz_fail(npz, DIRECTORY_IS_DAMAGED);
        unused_bytes -= record.stored_bytes;
        if (!npz_parse_entry(npz, &record, crc_table, &npz->arrays[npz->n_arrays++]))
            return false;
    }
    return directory.left == 0 || npz_fail(npz, DIRECTORY_IS_DAMAGED);
}

void npz_free(struct npz *npz)
{
    for (size_t i = 0; i < npz->n_arrays; i++) {
        free((void *)(uintptr_t)npz->arrays[i].name);
        free((void *)(uintptr_t)npz->arrays[i].shape);
        free((void *)(uintptr_t)npz->arrays[i].typestr);
    }
    free(npz->arrays);
    free(npz->content);
}
