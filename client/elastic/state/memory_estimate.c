#include "elastic/state/memory_estimate.h"

#include <stdio.h>
#include <stdlib.h>
#include <sys/param.h>

#include "base/host_memory.h"
#include "base/settings.h"
#include "elastic/state/user_state.h"
#include "link/clock.h"

enum {
    /* A smaller job takes less than the interpreter, so its workers do not look at the machine. */
    ESTIMATED_BYTES_MIN = 1 << 20,
    TIGHT_DIVISOR = 4,
    UPDATE_MS = 1000,
    SUM_ELEMENT_BYTES = 8 /* two floats in a worker, and a double in a server */
};

/* The host memory of one machine. */
struct memory_need {
    uint64_t program_bytes;  /* for each worker */
    uint64_t gradfold_bytes; /* for each worker */
    uint64_t server_bytes;
    uint64_t total_bytes;
};

/* The exact sum of 64-bit values needs two doubles. */
static uint64_t exact_sum_bytes(const gf_loop *loop)
{
    const struct layout *layout = &loop->work.layout;
    uint64_t elements = 0;
    for (const struct slice *s = layout->slices; s->array < layout->n_gradients; s++)
        elements += s->elements;
    return MAX(elements * SUM_ELEMENT_BYTES, 2 * layout_gradient_bytes(&loop->work.layout));
}

/* A loopback address may be a tunnel, so only a Unix socket proves that a server is here. */
static bool has_local_server(const struct loop_job *job)
{
    for (size_t i = 0; i < job->given->n_links; i++) {
        const struct link *link = &job->given->links[i];
        if (link->address.path[0] != '\0' || call_activity(job->given, link).shares_memory)
            return true;
    }
    if (job->servers == NULL)
        return false;
    server_each (server, job->servers)
        if (call_activity(job->client, server->control).shares_memory)
            return true;
    return false;
}

/* A worker that loads a checkpoint has it in place of its sums and its mean. A server needs the whole
 * job even if there are others, because a job begins on one server, and returns to one at a failover. */
static struct memory_need estimate_need(const gf_loop *loop, uint32_t microbatches)
{
    const struct memory_estimate *estimate = &loop->memory;
    const uint32_t job_workers = MAX(estimate->workers, loop->work.n_workers);
    const uint64_t gradient = layout_gradient_bytes(&loop->work.layout),
                   sum = exact_sum_bytes(loop);
    /* A worker that computes one micro-batch in a step only copies it. */
    const bool copies = microbatches <= job_workers && !loop->work.layout.rounds_a_slice;
    const uint64_t one_sum = copies ? gradient : sum;
    const uint64_t sums = loop->work.is_memory_tight ? one_sum : 2 * one_sum;
    struct memory_need need = {.program_bytes = estimate->program_bytes + estimate->gpu_bytes,
                               .gradfold_bytes = MAX(sums + gradient, estimate->state_bytes)};
    if (has_local_server(&loop->job)) /* two means, half a gradient of pushes, and their sum */
        need.server_bytes = 2 * gradient + gradient / 2 + sum;
    need.total_bytes =
        estimate->workers * (need.program_bytes + need.gradfold_bytes) + need.server_bytes;
    return need;
}

static double gib(uint64_t bytes)
{
    return (double)bytes / (double)(1 << 30);
}

static const char *name_of_limit(const struct memory_estimate *estimate)
{
    if (estimate->is_limit_given)
        return "GRADFOLD_HOST_MEMORY allows";
    return estimate->is_container ? "this container has" : "this machine has";
}

static void warn_of_shortage(gf_loop *loop, const struct memory_need *need)
{
    const struct memory_estimate *estimate = &loop->memory;
    const unsigned workers = estimate->workers;
    const struct memory_need with_fewer = estimate_need(loop, workers);
    char server[48] = "", microbatches[200] = "";
    if (need->server_bytes > 0)
        snprintf(server, sizeof server, ", and %.2f GiB for the server", gib(need->server_bytes));
    if (with_fewer.total_bytes < need->total_bytes)
        snprintf(
            microbatches, sizeof microbatches,
            "begin a new job with only as many micro-batches as it has workers on all machines "
            "(--microbatches), which saves %.2f GiB; ",
            gib(need->total_bytes - with_fewer.total_bytes));
    loop_log(&loop->job, true,
             "job '%.128s' needs about %.2f GiB of host memory, but %s %.2f GiB, so the kernel may "
             "kill a process. The estimate is %u x (%.2f GiB for the program + %.2f GiB for "
             "gradfold)%s. To need less: %s%s%strain fewer parameters, as with LoRA. See "
             "docs/performance.md",
             loop->job.name, gib(need->total_bytes), name_of_limit(estimate),
             gib(estimate->limit_bytes), workers, gib(need->program_bytes),
             gib(need->gradfold_bytes), server, microbatches,
             workers > 1 ? "start fewer workers on this machine (CUDA_VISIBLE_DEVICES); " : "",
             need->server_bytes > 0
                 ? "use a server on a different machine (GRADFOLD_SERVER, without --listen); "
                 : "");
}

/* The memory of an integrated GPU is the host's, but the kernel counts it for no process. */
static uint64_t integrated_gpu_bytes(const gf_loop *loop)
{
    if (loop->args.integrated_gpu_bytes == NULL)
        return 0;
    return loop->args.integrated_gpu_bytes(loop->args.context);
}

static void review_need(gf_loop *loop)
{
    struct memory_estimate *estimate = &loop->memory;
    const uint64_t gpu_bytes = integrated_gpu_bytes(loop); /* with the activations, after a step */
    estimate->gpu_bytes = MAX(estimate->gpu_bytes, gpu_bytes);
    estimate->workers = neighbors_count(&estimate->neighbors);
    loop->work.is_alone_on_machine = estimate->workers == 1;
    loop->work.is_memory_tight =
        2 * exact_sum_bytes(loop) * estimate->workers > estimate->limit_bytes / TIGHT_DIVISOR;
    const struct memory_need need = estimate_need(loop, loop->args.microbatches);
    if (need.server_bytes > 0)
        loop->work.spare_memory_bytes =
            estimate->limit_bytes - MIN(need.total_bytes, estimate->limit_bytes);
    if (need.total_bytes > estimate->limit_bytes && loop_log_once(&loop->job, TOPIC_HOST_MEMORY))
        warn_of_shortage(loop, &need);
}

bool memory_estimate_init(gf_loop *loop)
{
    struct memory_estimate *estimate = &loop->memory;
    struct state_size state;
    estimate->is_limit_given = setting_text(SETTING_HOST_MEMORY) != NULL;
    if (!user_state_measure(loop, &state))
        return false;
    estimate->state_bytes = state.bytes + loop->args.later_state_bytes;
    const bool is_large =
        MAX(layout_gradient_bytes(&loop->work.layout), state.bytes) >= ESTIMATED_BYTES_MIN;
    estimate->is_active = is_large || estimate->is_limit_given;
    if (!estimate->is_active)
        return true;
    const struct host_memory host = host_memory_read();
    estimate->limit_bytes = setting_number(SETTING_HOST_MEMORY, host.limit_bytes);
    estimate->is_container = host.group_id != 0;
    estimate->program_bytes = process_private_bytes();
    estimate->gpu_bytes = integrated_gpu_bytes(loop);
    /* The program has not allocated its gradient and its moments yet. */
    const uint64_t later_bytes =
        layout_gradient_bytes(&loop->work.layout) + loop->args.later_state_bytes;
    if (estimate->gpu_bytes > 0)
        estimate->gpu_bytes += later_bytes;
    else if (!state.is_on_device)
        estimate->program_bytes += later_bytes;
    neighbors_join(&estimate->neighbors, loop->job.name, host.group_id);
    review_need(loop);
    return true;
}

void memory_estimate_free(struct memory_estimate *estimate)
{
    if (estimate->is_active)
        neighbors_leave(&estimate->neighbors);
}

/* An optimizer that later_state_bytes does not describe gets its arrays from a checkpoint, or makes
 * them in the first update. */
static bool measure_state_again(gf_loop *loop)
{
    struct memory_estimate *estimate = &loop->memory;
    struct state_size state;
    if (!user_state_measure(loop, &state))
        return false;
    if (!state.is_on_device && state.bytes > estimate->state_bytes)
        estimate->program_bytes += state.bytes - estimate->state_bytes;
    const bool may_grow = loop->updates == 0;
    estimate->state_bytes = may_grow ? MAX(estimate->state_bytes, state.bytes) : state.bytes;
    return true;
}

bool memory_estimate_update(gf_loop *loop)
{
    struct memory_estimate *estimate = &loop->memory;
    const uint64_t now_ms = clock_now_ms();
    if (!estimate->is_active || (loop->updates > 1 && now_ms < estimate->updated_ms + UPDATE_MS))
        return true;
    estimate->updated_ms = now_ms;
    if (loop->updates <= 1) {
        if (!measure_state_again(loop))
            return false;
    }
    review_need(loop);
    return true;
}

/* Other programs may use the machine, too, so the memory that is free now must also be enough. */
bool memory_estimate_admits_copy(gf_loop *loop, uint64_t bytes, const char *check)
{
    const struct memory_estimate *estimate = &loop->memory;
    if (!estimate->is_active)
        return true;
    const struct memory_need need = estimate_need(loop, loop->args.microbatches);
    const struct host_memory host = host_memory_read();
    const uint64_t copies = estimate->workers * bytes;
    const uint64_t not_yet_used = estimate->workers * need.gradfold_bytes + need.server_bytes;
    const uint64_t used_by_then = host.used_bytes + (loop->updates == 0 ? not_yet_used : 0);
    const bool fits_the_limit = need.total_bytes + copies <= estimate->limit_bytes;
    if (fits_the_limit && used_by_then + copies <= host.limit_bytes)
        return true;
    loop_log(&loop->job, true,
             "the determinism check skips %s, because its copy of %.2f GiB for each worker does "
             "not fit into the host's memory. Run a smaller model once to check the program",
             check, gib(bytes));
    return false;
}
