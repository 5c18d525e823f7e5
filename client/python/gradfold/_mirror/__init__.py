"""Recovery for a tool that writes its own checkpoints to a directory, without a shared disk.

The launchers do the work, in the background. They know no format of a checkpoint.

1. A *cut* is a moment at which no rank is inside of a save, such as that before an optimizer step.
   The workers of a machine stand still while their launcher scans the directory (`cuts`).
2. The launchers choose a cut that all of them have, and tell each other what has changed. The union
   is the next *state*: what a shared disk would have had at that step (`state`).
3. Each launcher copies its changed files into its store, and to the next machine. A file that has
   changed since the cut voids that state, and so does a full disk. A later cut tries again.
4. When all files have two copies, each launcher writes the state. When all have done that, they
   delete the state before. So a whole state remains if any one machine is lost at any moment.
5. Before a restart, each launcher makes its directory equal to the newest whole state (`mirror`).
"""
