/* A number of bytes that several users of memory share. Any thread can use it. */
#pragma once

#include <stdatomic.h>
#include <stdbool.h>
#include <stdint.h>

#include "base/must.h"

struct budget {
    uint64_t bytes_max;
    atomic_uint_fast64_t bytes_used;
};

void budget_init(struct budget *budget, uint64_t bytes_max);

/* Returns false, with nothing changed, if fewer bytes are left. */
MUST_USE bool budget_charge(struct budget *budget, uint64_t bytes);

void budget_discharge(struct budget *budget, uint64_t bytes);

/* 0 if the budget is exceeded. */
uint64_t budget_left(const struct budget *budget);
