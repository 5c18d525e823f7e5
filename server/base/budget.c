#include "base/budget.h"

void budget_init(struct budget *budget, uint64_t bytes_max)
{
    *budget = (struct budget){.bytes_max = bytes_max};
}

bool budget_charge(struct budget *budget, uint64_t bytes)
{
    const uint64_t max = budget->bytes_max;
    uint_fast64_t used = atomic_load_explicit(&budget->bytes_used, memory_order_relaxed);
    do {
        if (used > max || bytes > max - used)
            return false;
    } while (!atomic_compare_exchange_weak_explicit(&budget->bytes_used, &used, used + bytes,
                                                    memory_order_relaxed, memory_order_relaxed));
    if (!budget->whole || budget_charge(budget->whole, bytes))
        return true;
    atomic_fetch_sub_explicit(&budget->bytes_used, bytes, memory_order_relaxed);
    return false;
}

void budget_discharge(struct budget *budget, uint64_t bytes)
{
    atomic_fetch_sub_explicit(&budget->bytes_used, bytes, memory_order_relaxed);
    if (budget->whole)
        budget_discharge(budget->whole, bytes);
}

uint64_t budget_left(const struct budget *budget)
{
    uint64_t used = atomic_load_explicit(&budget->bytes_used, memory_order_relaxed);
    const uint64_t max = budget->bytes_max;
    return used < max ? max - used : 0;
}
