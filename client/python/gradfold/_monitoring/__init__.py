"""What the dashboard, `gradfold status` and /metrics tell about a run.

1. Workers measure their steps (`meter`), and write their `progress` to a file of the launcher.
2. Launchers exchange that progress at the coordinator (`_launcher.monitor`).
3. Each launcher keeps the `history` of the run, and derives the `status` and the `advice`.
4. It hands the status to its own server, which shows it. So no machine is special.

Nothing in this package imports PyTorch, and no training depends on it.
"""
