"""Recovery for a tool that writes its own checkpoints to a directory, without a shared disk.

The launchers do the work, in the background. They know no format of a checkpoint.

1. A *scan point* is a moment at which no rank is saving, such as that before an optimizer step. The
   workers of a machine pause while their launcher scans the directory (`scan_points`).
2. The launchers choose a scan point that all of them have, and tell each other what has changed.
   The union is the next *manifest*: what a shared disk would have had at that step (`manifest`).
3. Each launcher copies its changed files into its store, and to the next machine. A file that has
   changed since the scan voids that manifest, and so does a full disk. A later scan tries again.
4. When all files have two copies, each launcher writes the manifest. When all have done that, they
   delete the one before. So a complete manifest remains if any one machine is lost at any moment.
5. Before a restart, each launcher makes its directory equal to the newest complete manifest
   (`mirror`). It compares contents by their hashes, and sets aside what it does not know. Only
   a file that was written after the workers' end stays, and is copied to the other machines.
"""
