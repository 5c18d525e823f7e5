/* A stand-in for NCCL's communicators and its common collectives. PyTorch's process group is real.
 *
 * As with NCCL: a collective is work of its stream, and two ranks cannot share a GPU.
 * Not real: a collective blocks its caller, and passes the bytes through files in
 * $FAKECUDA_DIRECTORY. It reduces in the order of the ranks, and rounds once. Other functions, such
 * as send and receive, are left to the real library, where they fail. */
#include "runtime.h"

#include <limits.h>
#include <stdatomic.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/random.h>
#include <unistd.h>

enum {
    POLL_MS = 2,
    TIMEOUT_MS = 120000,
    DRAFT_CALL = -1
};

/* The numbers of these three enums are NCCL's. */
enum result {
    SUCCESS = 0,
    SYSTEM_ERROR = 2,
    INVALID_USAGE = 5,
    REMOTE_ERROR = 6
};
enum operation {
    NO_REDUCTION = -1,
    SUM,
    PRODUCT,
    MAXIMUM,
    MINIMUM,
    MEAN
};
enum dtype {
    I8,
    U8,
    I32,
    U32,
    I64,
    U64,
    F16,
    F32,
    F64,
    BF16,
    F8_E4M3,
    F8_E5M2
};

static const size_t ELEMENT_BYTES[] = {1, 1, 4, 4, 8, 8, 2, 4, 8, 2, 1, 1};

struct unique_id {
    uint64_t key;
    char unused[120];
};

struct communicator {
    uint64_t key; /* a part of the names of its files */
    int rank;
    int size;
    int calls;
    atomic_bool is_aborted;
};

/* -- The exchange through files --------------------------------------------------------------- */

static char *path_of(char path[PATH_MAX], const struct communicator *comm, int call, int rank)
{
    const char *directory = getenv("FAKECUDA_DIRECTORY");
    snprintf(path, PATH_MAX, "%s/nccl-%lx-%d-%d", directory ? directory : "/tmp", comm->key, call,
             rank);
    return path;
}

static bool publish(const struct communicator *comm, const void *bytes, size_t size)
{
    char draft[PATH_MAX], path[PATH_MAX];
    FILE *file = fopen(path_of(draft, comm, DRAFT_CALL, comm->rank), "we");
    if (!file)
        return false;
    fwrite(bytes, 1, size, file);
    fclose(file);
    return rename(draft, path_of(path, comm, comm->calls, comm->rank)) == 0;
}

static bool receive(const struct communicator *comm, int rank, void *bytes, size_t size)
{
    char path[PATH_MAX];
    path_of(path, comm, comm->calls, rank);
    for (int waited_ms = 0; waited_ms <= TIMEOUT_MS; waited_ms += POLL_MS) {
        FILE *file = fopen(path, "re");
        if (file) {
            bool is_complete = fread(bytes, 1, size, file) == size;
            fclose(file);
            return is_complete;
        }
        usleep(1000 * POLL_MS);
        if (comm->is_aborted)
            break;
    }
    return false;
}

/* Returns the bytes of all ranks, which the caller frees, or NULL. */
static void *gather(struct communicator *comm, const void *own, size_t size)
{
    comm->calls++;
    char *all = malloc(size * comm->size + 1);
    bool is_good = publish(comm, own, size);
    for (int rank = 0; is_good && rank < comm->size; rank++)
        is_good = receive(comm, rank, all + rank * size, size);
    if (!is_good) {
        free(all);
        return NULL;
    }
    char path[PATH_MAX]; /* each rank has begun this call, so it has read the previous one */
    unlink(path_of(path, comm, comm->calls - 1, comm->rank));
    return all;
}

/* -- Arithmetic ------------------------------------------------------------------------------- */

/* clang-format off */
#define C_TYPES(X) \
    X(I8, int8_t) X(U8, uint8_t) X(I32, int32_t) X(U32, uint32_t) X(I64, int64_t) \
    X(U64, uint64_t) X(F16, _Float16) X(F32, float) X(F64, double)
/* clang-format on */

union float_bits {
    float value;
    uint32_t bits;
};

static long double load(const void *elements, size_t index, enum dtype dtype)
{
#define LOAD(name, type) \
    if (dtype == name)   \
        return ((const type *)elements)[index];
    C_TYPES(LOAD)
    uint32_t bfloat16 = ((const uint16_t *)elements)[index];
    return (union float_bits){.bits = bfloat16 << 16}.value;
}

static void store(void *elements, size_t index, enum dtype dtype, long double value)
{
#define STORE(name, type)                  \
    if (dtype == name) {                   \
        ((type *)elements)[index] = value; \
        return;                            \
    }
    C_TYPES(STORE)
    uint32_t bits = (union float_bits){.value = value}.bits;
    ((uint16_t *)elements)[index] = (bits + 0x7fff + (bits >> 16 & 1)) >> 16; /* ties to even */
}

static long double combine(long double a, long double b, enum operation operation)
{
    switch (operation) {
    case PRODUCT:
        return a * b;
    case MAXIMUM:
        return b > a ? b : a;
    case MINIMUM:
        return b < a ? b : a;
    default:
        return a + b;
    }
}

/* -- Collectives ------------------------------------------------------------------------------ */

/* Each rank sends `input`. Its `output` gets a range of the reduced inputs, or with NO_REDUCTION a
 * range of all inputs in a row. Counts are in elements. */
struct collective {
    const char *name;
    const void *input;
    size_t input_count;
    void *output;
    size_t output_first;
    size_t output_count;
    enum dtype dtype;
    enum operation operation;
};

static void reduce(const struct collective *call, const void *inputs, int ranks, void *output)
{
    for (size_t i = 0; i < call->output_count; i++) {
        size_t index = call->output_first + i;
        long double value = load(inputs, index, call->dtype);
        for (int rank = 1; rank < ranks; rank++)
            value = combine(value, load(inputs, rank * call->input_count + index, call->dtype),
                            call->operation);
        store(output, i, call->dtype, call->operation == MEAN ? value / ranks : value);
    }
}

static int run(struct collective call, struct communicator *comm, cudaStream_t stream)
{
    bool reduces_float8 = call.operation != NO_REDUCTION && call.dtype > BF16;
    if (call.operation > MEAN || reduces_float8 || fakecuda_kernel(true))
        return INVALID_USAGE;
    size_t element_bytes = ELEMENT_BYTES[call.dtype];
    size_t input_bytes = call.input_count * element_bytes;
    size_t output_bytes = call.output_count * element_bytes;
    const void *input = fakecuda_access(stream, call.input, input_bytes, false, call.name);
    char *inputs = gather(comm, input, input_bytes);
    if (!inputs)
        return REMOTE_ERROR;
    void *output = fakecuda_access(stream, call.output, output_bytes, true, call.name);
    if (call.operation == NO_REDUCTION)
        memcpy(output, inputs + call.output_first * element_bytes, output_bytes);
    else
        reduce(&call, inputs, comm->size, output);
    free(inputs);
    return SUCCESS;
}

int ncclAllReduce(const void *input, void *output, size_t count, int dtype, int operation,
                  struct communicator *comm, cudaStream_t stream)
{
    struct collective call = {__func__, input, count, output, 0, count, dtype, operation};
    return run(call, comm, stream);
}

int ncclReduce(const void *input, void *output, size_t count, int dtype, int operation, int root,
               struct communicator *comm, cudaStream_t stream)
{
    size_t output_count = root == comm->rank ? count : 0;
    struct collective call = {__func__, input, count, output, 0, output_count, dtype, operation};
    return run(call, comm, stream);
}

int ncclReduceScatter(const void *input, void *output, size_t count, int dtype, int operation,
                      struct communicator *comm, cudaStream_t stream)
{
    size_t total = count * comm->size, first = count * comm->rank;
    struct collective call = {__func__, input, total, output, first, count, dtype, operation};
    return run(call, comm, stream);
}

int ncclAllGather(const void *input, void *output, size_t count, int dtype,
                  struct communicator *comm, cudaStream_t stream)
{
    size_t total = count * comm->size;
    struct collective call = {__func__, input, count, output, 0, total, dtype, NO_REDUCTION};
    return run(call, comm, stream);
}

int ncclBroadcast(const void *input, void *output, size_t count, int dtype, int root,
                  struct communicator *comm, cudaStream_t stream)
{
    const void *sent = root == comm->rank ? input : output; /* only the root has an input */
    size_t first = count * root;
    struct collective call = {__func__, sent, count, output, first, count, dtype, NO_REDUCTION};
    return run(call, comm, stream);
}

int ncclBcast(void *buffer, size_t count, int dtype, int root, struct communicator *comm,
              cudaStream_t stream)
{
    return ncclBroadcast(buffer, buffer, count, dtype, root, comm, stream);
}

int ncclGroupStart(void)
{
    return SUCCESS;
}

int ncclGroupEnd(void)
{
    return SUCCESS;
}

/* -- Communicators ---------------------------------------------------------------------------- */

int ncclGetUniqueId(struct unique_id *id)
{
    *id = (struct unique_id){0};
    return getrandom(&id->key, sizeof id->key, 0) == sizeof id->key ? SUCCESS : SYSTEM_ERROR;
}

int ncclCommInitRankConfig(struct communicator **comm, int size, struct unique_id id, int rank,
                           void *config)
{
    *comm = malloc(sizeof **comm);
    **comm = (struct communicator){.key = id.key, .rank = rank, .size = size};
    int device;
    if (cudaGetDevice(&device))
        return REMOTE_ERROR;
    fakecuda_note("nccl device=%d size=%d", device, size);

    /* A number for this GPU among those of all machines. */
    int gpu =
        100 * log_setting("FAKECUDA_MACHINE", 0) + log_setting("CUDA_VISIBLE_DEVICES", 0) + device;
    int *gpus = gather(*comm, &gpu, sizeof gpu);
    if (!gpus)
        return REMOTE_ERROR;
    int result = SUCCESS;
    for (int other = 0; other < size; other++)
        if (other != rank && gpus[other] == gpu) {
            fakecuda_note("nccl duplicate GPU");
            result = INVALID_USAGE;
        }
    free(gpus);
    return result;
}

int ncclCommInitRank(struct communicator **comm, int size, struct unique_id id, int rank)
{
    return ncclCommInitRankConfig(comm, size, id, rank, NULL);
}

int ncclCommSplit(struct communicator *comm, int color, int key, struct communicator **part,
                  void *config)
{
    struct choice {
        int color, key;
    } own = {color, key};
    struct choice *choices = gather(comm, &own, sizeof own);
    if (!choices)
        return REMOTE_ERROR;
    *part = NULL;
    if (color >= 0) {
        *part = calloc(1, sizeof **part);
        (*part)->key = comm->key * 1000003 + comm->calls * 1009 + color;
        for (int rank = 0; rank < comm->size; rank++) {
            if (choices[rank].color != color)
                continue;
            (*part)->size++;
            if (choices[rank].key < key || (choices[rank].key == key && rank < comm->rank))
                (*part)->rank++;
        }
    }
    free(choices);
    return SUCCESS;
}

int ncclCommCount(struct communicator *comm, int *size)
{
    *size = comm->size;
    return SUCCESS;
}

int ncclCommUserRank(struct communicator *comm, int *rank)
{
    *rank = comm->rank;
    return SUCCESS;
}

int ncclCommGetAsyncError(struct communicator *comm, int *error)
{
    *error = SUCCESS;
    return SUCCESS;
}

int ncclCommAbort(struct communicator *comm)
{
    if (comm)
        comm->is_aborted = true;
    return SUCCESS;
}

int ncclCommRegister(struct communicator *comm, void *buffer, size_t size, void **handle)
{
    *handle = buffer;
    return SUCCESS;
}

int ncclCommDeregister(struct communicator *comm, void *handle)
{
    return SUCCESS;
}

int ncclCommFinalize(struct communicator *comm)
{
    return SUCCESS;
}

/* The communicator stays, because another thread may be in a collective. */
int ncclCommDestroy(struct communicator *comm)
{
    return SUCCESS;
}
