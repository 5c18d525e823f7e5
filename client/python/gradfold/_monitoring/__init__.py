"""What the dashboard, `gradfold status` and /metrics tell about a run.

1. Workers measure their steps (`meter`), and tell their launcher their `progress`.
2. Launchers exchange that progress at the coordinator (`_launcher.publisher`).
3. Each launcher's supervisor keeps the `history` of the run, and derives `status` and `advice`.
4. The launcher hands the status to its own server, which shows it. So no machine is special.

Nothing in this package imports PyTorch, and no training depends on it.
"""
