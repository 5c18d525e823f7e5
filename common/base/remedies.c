#include "base/remedies.h"

#include <stdio.h>
#include <string.h>

#define GAIN_MIN 0.2 /* the estimates are too rough for less */
/* The assumptions that docs/performance.md states. */
#define ROUNDED_SHARE       0.25
#define ROUNDING_S_FOR_BYTE 2e-9
#define EXCHANGE_SHARE_MAX  0.25 /* of the computing; further local steps gain little */
#define LOCAL_STEPS_FACTOR  1.5  /* assumed ratio of the steps with and without local steps */

enum {
    ROUNDED_BYTES_MIN = 64 << 10, /* a smaller exchange takes its time for round trips */
    MICROBATCHES_MIN = 4,         /* so that further workers can join */
    LOCAL_STEPS_MIN = 8,
    LOCAL_STEPS_MAX = 32, /* more cost too much loss */
    OUTER_STEPS_MIN = 30  /* docs/performance.md recommends so many */
};

static double larger_of(double a, double b)
{
    return a > b ? a : b;
}

/* The time that each worker spends on its share of the micro-batches. */
static double for_share(const struct step_costs *costs, uint32_t microbatches, double seconds)
{
    const uint32_t share = (microbatches + costs->workers - 1) / costs->workers;
    return seconds * share;
}

/* A step that all workers share. The real one is shorter if the job leaves out slow links. */
static double shared_step_s(const struct step_costs *costs)
{
    const double own_s =
        for_share(costs, costs->microbatches, costs->microbatch_s + costs->adding_s);
    return larger_of(costs->step_s, own_s + costs->exchange_s + costs->update_s);
}

static double step_with_rounding_s(const struct step_costs *costs)
{
    if (costs->is_rounded || costs->gradient_bytes < ROUNDED_BYTES_MIN)
        return costs->step_s;
    return shared_step_s(costs) - (1 - ROUNDED_SHARE) * costs->exchange_s +
           ROUNDING_S_FOR_BYTE * (double)costs->gradient_bytes;
}

static double step_with_microbatches_s(const struct step_costs *costs, uint32_t microbatches)
{
    /* With local steps, a micro-batch is a replica. */
    const bool has_too_many_replicas = costs->local_steps > 1 && microbatches > REPLICAS_MAX;
    if (microbatches >= costs->microbatches || has_too_many_replicas)
        return costs->step_s;
    return shared_step_s(costs) - for_share(costs, costs->microbatches, costs->adding_s) +
           for_share(costs, microbatches, costs->adding_s);
}

/* The most local steps with which the training surely has enough outer steps. */
static double most_local_steps(const struct step_costs *costs)
{
    /* A Trainer that reads a stream plans an outer step for each step, which is too many. */
    const double steps = costs->local_steps > 1
                             ? (double)costs->steps_done * costs->local_steps
                             : larger_of((double)costs->planned_steps, (double)costs->steps_done);
    return steps / OUTER_STEPS_MIN < LOCAL_STEPS_MAX ? steps / OUTER_STEPS_MIN : LOCAL_STEPS_MAX;
}

/* How many times as many steps a training needs, with so many local steps. */
static double extra_steps_factor(uint32_t local_steps)
{
    return local_steps > 1 ? LOCAL_STEPS_FACTOR : 1;
}

/* Three workers would share four replicas no faster than two. */
static uint32_t advised_replicas(const struct step_costs *costs)
{
    return costs->workers == 3 ? 3 : REPLICAS_MAX;
}

/* Returns the time in which local steps learn as much as one step does now. Sets *local_steps to the
 * fewest that make the exchange small. */
static double step_with_local_steps_s(const struct step_costs *costs, uint32_t *local_steps)
{
    const uint32_t present = costs->local_steps > 1 ? costs->local_steps : 1;
    const double most = most_local_steps(costs);
    *local_steps = LOCAL_STEPS_MIN;
    if (costs->workers == 1 || most < LOCAL_STEPS_MIN)
        return costs->step_s;
    const uint32_t replicas = advised_replicas(costs);
    const double replica_s = costs->microbatches * costs->microbatch_s / replicas;
    const double computing_s = for_share(costs, replicas, replica_s); /* further workers are idle */
    const double once_s = costs->exchange_s + for_share(costs, replicas, costs->adding_s);
    const double replaced_s = costs->exchange_s + for_share(costs, costs->microbatches,
                                                            costs->microbatch_s + costs->adding_s);
    while (2 * *local_steps <= most &&
           once_s * present / *local_steps > EXCHANGE_SHARE_MAX * computing_s)
        *local_steps *= 2;
    if (*local_steps <= present)
        return costs->step_s;
    const double step_s =
        shared_step_s(costs) - replaced_s + computing_s + once_s * present / *local_steps;
    return step_s * extra_steps_factor(*local_steps) / extra_steps_factor(present);
}

/* The usual time of a micro-batch misses rare long ones, such as those that open a new file. One
 * machine cannot compute a step in less time than a worker has needed for a part of it. */
static double step_alone_s(const struct step_costs *costs)
{
    if (costs->workers == 1)
        return costs->step_s;
    const double usual_s = costs->microbatches * costs->microbatch_s;
    const double measured_s = costs->computing_s - costs->microbatches * costs->adding_s;
    return larger_of(usual_s, measured_s) + costs->update_s;
}

/* Returns the seconds that the remedy saves, or 0 if it is not worth a sentence. */
static double add_sentence(char text[static REMEDIES_TEXT_MAX], const char *remedy,
                           const char *price, double step_s, double new_step_s)
{
    const double saved_s = step_s - new_step_s;
    const size_t length = strlen(text);
    if (saved_s < GAIN_MIN * step_s)
        return 0;
    snprintf(text + length, REMEDIES_TEXT_MAX - length,
             " %s would save about %.0f%% of the time%s.", remedy, 100 * saved_s / step_s, price);
    return saved_s;
}

double remedies_describe(const struct step_costs *costs, char text[static REMEDIES_TEXT_MAX])
{
    const double step_s = costs->step_s;
    const uint32_t microbatches =
        costs->workers > MICROBATCHES_MIN ? costs->workers : MICROBATCHES_MIN;
    char remedy[80], price[48];
    uint32_t local_steps;
    double saved_s[4];
    text[0] = '\0';
    if (step_s <= 0 || costs->microbatch_s <= 0 || costs->workers == 0)
        return 0;
    saved_s[0] = add_sentence(text, "A new job with --rounding fine", "", step_s,
                              step_with_rounding_s(costs));

    snprintf(remedy, sizeof remedy, "A new job with --microbatches %u", microbatches);
    saved_s[1] =
        add_sentence(text, remedy, "", step_s, step_with_microbatches_s(costs, microbatches));

    /* Local steps change the training, so they must also beat one machine, which does not. */
    const double alone_s = step_alone_s(costs);
    const double local_s = step_with_local_steps_s(costs, &local_steps);
    if (advised_replicas(costs) == REPLICAS_MAX)
        snprintf(remedy, sizeof remedy, "A new job with --local-steps %u", local_steps);
    else
        snprintf(remedy, sizeof remedy, "A new job with --local-steps %u --microbatches %u",
                 local_steps, advised_replicas(costs));
    if (costs->local_steps > 1)
        snprintf(price, sizeof price, ", but learn less in each step");
    else
        snprintf(price, sizeof price, ", if it needs %.1f times as many steps", LOCAL_STEPS_FACTOR);
    saved_s[2] = local_s < alone_s ? add_sentence(text, remedy, price, step_s, local_s) : 0;

    saved_s[3] = add_sentence(text, "One machine alone", "", step_s, alone_s);
    return larger_of(larger_of(saved_s[0], saved_s[1]), larger_of(saved_s[2], saved_s[3]));
}
