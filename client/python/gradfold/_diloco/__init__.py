"""`gradfold run --sync-every N`: an unchanged DDP or FSDP2 script trains as streaming DiLoCo.

`hooks` keeps each gradient all-reduce within its machine, and gives each model a `Synchronizer`.
The synchronizer copies `fragments` of the weights to the host, where the `outer_optimizer` averages
them between machines. docs/diloco.md is the guide for users.

Sources: Douillard et al., "DiLoCo" (arXiv 2311.08105) and "Streaming DiLoCo" (arXiv 2501.18512).
"""
