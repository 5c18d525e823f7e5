#include "base/optimizer.h"

#define HAS(name)    (1u << NUMBER_##name)
#define ADAM_NUMBERS (HAS(LR) | HAS(WEIGHT_DECAY) | HAS(BETA1) | HAS(BETA2) | HAS(EPS))

static const struct {
    const char *name;
    unsigned numbers;
    const char *states[ARRAY_KINDS];
} kinds[OPTIMIZER_KINDS] = {
    [OPTIMIZER_UNSET] = {.name = "Add"},
    [OPTIMIZER_ADD] = {.name = "Add"},
    [OPTIMIZER_REPLACE] = {.name = "Replace"},
    [OPTIMIZER_SGD] = {"SGD",
                       HAS(LR) | HAS(WEIGHT_DECAY) | HAS(MOMENTUM),
                       {[ARRAY_FIRST_STATE] = "momentum_buffer"}},
    [OPTIMIZER_ADAGRAD] = {"Adagrad",
                           HAS(LR) | HAS(WEIGHT_DECAY) | HAS(EPS) | HAS(INITIAL_ACCUMULATOR_VALUE),
                           {[ARRAY_FIRST_STATE] = "sum"}},
    [OPTIMIZER_ADAM] = {"Adam",
                        ADAM_NUMBERS,
                        {[ARRAY_FIRST_STATE] = "exp_avg", "exp_avg_sq", "step"}},
    [OPTIMIZER_ADAMW] = {"AdamW",
                         ADAM_NUMBERS,
                         {[ARRAY_FIRST_STATE] = "exp_avg", "exp_avg_sq", "step"}},
};

const char *optimizer_name(enum optimizer_kind kind)
{
    return kinds[kind].name;
}

const char *optimizer_number_name(enum optimizer_number number)
{
    static const char *const names[OPTIMIZER_NUMBERS] = {
        "lr", "weight_decay", "momentum", "beta1", "beta2", "eps", "initial_accumulator_value"};
    return names[number];
}

bool optimizer_has_number(enum optimizer_kind kind, enum optimizer_number number)
{
    return kinds[kind].numbers >> number & 1;
}

const char *optimizer_state_name(const struct optimizer *optimizer, enum array_kind kind)
{
    if (optimizer->kind == OPTIMIZER_SGD && optimizer->numbers[NUMBER_MOMENTUM] == 0)
        return nullptr;
    return kinds[optimizer->kind].states[kind];
}
