#include "fold/budget.h"

void budget_init(struct budget *budget, uint64_t bytes_max)
{
    budget->bytes_max = bytes_max;
    atomic_init(&budget->bytes_used, 0);
}

bool budget_charge(struct budget *budget, uint64_t bytes)
{
    uint_fast64_t used = atomic_load_explicit(&budget->bytes_used, memory_order_relaxed);
    do {
        if (used > budget->bytes_max || bytes > budget->bytes_max - used)
            return false;
    } while (!atomic_compare_exchange_weak_explicit(&budget->bytes_used, &used, used + bytes,
                                                    memory_order_relaxed, memory_order_relaxed));
    return true;
}

void budget_discharge(struct budget *budget, uint64_t bytes)
{
    atomic_fetch_sub_explicit(&budget->bytes_used, bytes, memory_order_relaxed);
}

uint64_t budget_left(const struct budget *budget)
{
    uint64_t used = atomic_load_explicit(&budget->bytes_used, memory_order_relaxed);
    return used < budget->bytes_max ? budget->bytes_max - used : 0;
}
