/* Tells `gradfold worker` that its worker has opened its loop, and so has joined the job.
 *
 * The command starts its other workers only when the first one has prepared its files.
 * client/python/_gradfold_startup/report.py has the protocol. */
#pragma once

/* Does nothing without `gradfold worker`. */
void worker_report_joined(void);
