#include "npz.h"

#include <inttypes.h>
#include <stdlib.h>
#include <string.h>

#include "crc32.h"

enum {
    NPY_PREFIX_BYTES = 10,
    NPY_ALIGNMENT = 64,
    NPY_HEADER_MAX = 2048, /* a state has at most 64 dimensions, of 20 digits each */
    ZIP_LOCAL_BYTES = 30,  /* the headers of an entry, without its name */
    ZIP_CENTRAL_BYTES = 46,
    ZIP_VERSION = 20,
    ZIP_UTF8_NAMES = 1 << 11,
    ZIP_FIRST_DAY = 1 << 5 | 1 /* 1980-01-01, so that equal states give equal files */
};

struct zip_entry {
    const char *name; /* name of the entry, without NPY_SUFFIX */
    uint64_t name_bytes, offset, bytes;
    uint32_t crc;
};

/* -- .npy -- */

static const char *const npy_types[] = {[GF_F32] = "<f4",  [GF_F64] = "<f8", [GF_F16] = "<f2",
                                        [GF_BF16] = "<u2", [GF_I32] = "<i4", [GF_I64] = "<i8"};
enum {
    NPY_TYPE_COUNT = sizeof npy_types / sizeof *npy_types
};

gf_dtype npy_dtype(const char *typestr)
{
    for (int dtype = 0; dtype < NPY_TYPE_COUNT; dtype++)
        if (dtype != GF_BF16 && npy_types[dtype] != NULL && strcmp(npy_types[dtype], typestr) == 0)
            return (gf_dtype)dtype;
    return 0;
}

bool npy_item_bytes(const char *typestr, size_t *bytes)
{
    char kind[2], digits[10];
    int end = 0, unit_end = 0;
    if (sscanf(typestr, "%*1[<>|=]%1[biufcmMSUV]%9[0-9]%n", kind, digits, &end) != 2)
        return false;
    if (kind[0] == 'm' || kind[0] == 'M') /* a time has a unit, as in "<M8[ns]" */
        (void)!sscanf(typestr + end, "[%*[0-9A-Za-z]]%n", &unit_end);
    *bytes = strtoul(digits, NULL, 10) * (kind[0] == 'U' ? sizeof(uint32_t) : 1);
    return typestr[end + unit_end] == '\0';
}

/* NULL: NumPy has no such type of plain data. Any worker can choose the text. */
static const char *npy_type(const gf_array *array)
{
    size_t item_bytes;
    if (array->dtype != 0)
        return (size_t)array->dtype < NPY_TYPE_COUNT ? npy_types[array->dtype] : NULL;
    const bool is_known = npy_item_bytes(array->typestr, &item_bytes);
    return is_known && item_bytes == array->item_bytes ? array->typestr : NULL;
}

static uint64_t npy_data_bytes(const gf_array *array)
{
    uint64_t bytes = array->dtype != 0 ? gf_dtype_bytes(array->dtype, 1) : array->item_bytes;
    for (size_t d = 0; d < array->ndim; d++)
        bytes *= array->shape[d];
    return bytes;
}

/* Returns the size of the header. */
static size_t npy_header(const gf_array *array, char header[static NPY_HEADER_MAX])
{
    char *at = header + NPY_PREFIX_BYTES;
    const char *end = header + NPY_HEADER_MAX;
    at += snprintf(at, (size_t)(end - at), "{'descr': '%s', 'fortran_order': False, 'shape': (",
                   npy_type(array));
    for (size_t d = 0; d < array->ndim; d++)
        at += snprintf(at, (size_t)(end - at), "%" PRIu64 ",", array->shape[d]);
    at += snprintf(at, (size_t)(end - at), ")}");
    while ((at + 1 - header) % NPY_ALIGNMENT != 0)
        *at++ = ' ';
    *at++ = '\n';
    const uint16_t text_bytes = (uint16_t)(at - header - NPY_PREFIX_BYTES);
    memcpy(header, "\x93NUMPY\1\0", NPY_PREFIX_BYTES - sizeof text_bytes);
    memcpy(header + NPY_PREFIX_BYTES - sizeof text_bytes, &text_bytes, sizeof text_bytes);
    return (size_t)(at - header);
}

/* -- zip -- */

static void zip_number(FILE *file, uint64_t number, int bytes)
{
    for (int i = 0; i < bytes; i++)
        fputc((int)(number >> 8 * i & 255), file);
}

/* is_central: the header is in the directory at the end, not before the entry's data. */
static void zip_header(FILE *file, const struct zip_entry *entry, bool is_central)
{
    fputs(is_central ? "PK\1\2" : "PK\3\4", file);
    if (is_central)
        zip_number(file, ZIP_VERSION, 2);
    zip_number(file, ZIP_VERSION, 2);
    zip_number(file, ZIP_UTF8_NAMES, 2);
    zip_number(file, 0, 4); /* no compression; midnight */
    zip_number(file, ZIP_FIRST_DAY, 2);
    zip_number(file, entry->crc, 4);
    zip_number(file, entry->bytes, 4);
    zip_number(file, entry->bytes, 4);
    zip_number(file, entry->name_bytes, 2);
    zip_number(file, 0, 2); /* no extra field */
    if (is_central) {
        zip_number(file, 0, 6); /* no comment; the first disk; binary data */
        zip_number(file, 0, 4); /* no attributes */
        zip_number(file, entry->offset, 4);
    }
    fprintf(file, "%s" NPY_SUFFIX, entry->name);
}

static void zip_directory(FILE *file, const struct zip_entry *entries, size_t n, uint64_t offset)
{
    uint64_t bytes = 0;
    for (size_t i = 0; i < n; i++) {
        zip_header(file, &entries[i], true);
        bytes += ZIP_CENTRAL_BYTES + entries[i].name_bytes;
    }
    fputs("PK\5\6", file);
    zip_number(file, 0, 4); /* the first disk */
    zip_number(file, n, 2);
    zip_number(file, n, 2);
    zip_number(file, bytes, 4);
    zip_number(file, offset, 4);
    zip_number(file, 0, 2); /* no comment */
}

/* Sets all but `crc`, and the offset of one more entry: the directory. Returns as npz_write(). */
static const char *npz_lay_out(const gf_array *arrays, size_t n, struct zip_entry *entries)
{
    char header[NPY_HEADER_MAX];
    uint64_t directory_bytes = 0;
    if (n >= UINT16_MAX)
        return "the state has too many arrays: the limit is 65,530";
    for (size_t i = 0; i < n; i++) {
        struct zip_entry *entry = &entries[i];
        if (npy_type(&arrays[i]) == NULL)
            return "an array has a type that NumPy does not know";
        entry->name = arrays[i].name;
        entry->name_bytes = strlen(entry->name) + strlen(NPY_SUFFIX);
        entry->bytes = npy_header(&arrays[i], header) + npy_data_bytes(&arrays[i]);
        entries[i + 1].offset = entry->offset + ZIP_LOCAL_BYTES + entry->name_bytes + entry->bytes;
        directory_bytes += ZIP_CENTRAL_BYTES + entry->name_bytes;
        if (entry->name_bytes > UINT16_MAX)
            return "the name of an array is longer than 65,531 bytes";
        if (entries[i + 1].offset + directory_bytes >= UINT32_MAX)
            return "the file would have more than 4 GiB. Use gf_checkpoint_read() in a program";
    }
    return NULL;
}

const char *npz_write(FILE *file, const gf_array *arrays, size_t n)
{
    uint32_t table[256];
    struct zip_entry *entries = calloc(n + 1, sizeof *entries);
    if (entries == NULL)
        return "no memory";
    const char *wrong = npz_lay_out(arrays, n, entries);
    crc32_fill_table(table);
    for (size_t i = 0; wrong == NULL && i < n; i++) {
        char header[NPY_HEADER_MAX];
        const size_t header_bytes = npy_header(&arrays[i], header);
        const uint64_t data_bytes = entries[i].bytes - header_bytes;
        entries[i].crc =
            crc32_add(table, crc32_add(table, 0, header, header_bytes), arrays[i].data, data_bytes);
        zip_header(file, &entries[i], false);
        fwrite(header, 1, header_bytes, file);
        fwrite(arrays[i].data, 1, data_bytes, file);
    }
    if (wrong == NULL)
        zip_directory(file, entries, n, entries[n].offset);
    free(entries);
    return wrong;
}
