/* For any 64-bit CPU: two lanes, and f16 is converted by integer operations. */
#define LANES        2
#define KERNELS      kernels_scalar
#define KERNELS_NAME "scalar"
#include "fold/kernels.inc"
