/* The parts of a step's time in an elastic job, in the order of Claim.phase_us. */
#pragma once

enum step_phase {
    TIME_COMPUTING,  /* the program computes a micro-batch, or the worker adds its gradient */
    TIME_SENDING,    /* the worker waits for its own pushes, or for the download of the mean */
    TIME_WAITING,    /* the worker waits for other workers, or for the coordinator */
    TIME_CHECKPOINT, /* the worker hashes, uploads or writes its state */
    TIME_UPDATE,     /* the program runs outside of the micro-batches */
    STEP_PHASES
};
