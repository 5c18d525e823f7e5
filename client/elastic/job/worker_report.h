/* Tells `gradfold worker` that its worker has opened its loop, and so has joined the job.
 *
 * The command starts its other workers only when the first one has prepared its files. A report is
 * an empty file, as in client/python/_gradfold_startup/worker_command.py. */
#pragma once

/* Does nothing without `gradfold worker`. */
void worker_report_joined(void);
