"""All decisions of a launcher. Nothing here has a clock, a thread, or any input or output.

Begin with `supervisor`, which has the phases and step(). `events` has all that comes in and goes
out, and `state` all that is remembered. The other files are rules that the supervisor applies:

    event_handlers    what each event changes in the state
    records           what launchers tell each other, and what one of them sees of the job
    admission         whether a new machine may join
    membership        who takes part in an attempt, with which rank, and when an attempt ends
    restart_policy    whether the job gets another attempt
    coordinator       at which server the launchers meet
    checkpoints       when files are written and deleted
    last_copy         whether the launcher may exit while a checkpoint is only in its memory
    workers           what the workers of this machine have reported
    hangs             whether ranks work while no step is made, and when they restart
    sources           the hashes of the files that the script reads
    history_recorder  interruptions, goodput and curves
    log_messages      what the log says
    notifications     when --notify runs, and on which machine
    run_status        the status that the dashboard shows

tests/python/launcher/simulation runs this code with failing servers, disks and cables.
"""
