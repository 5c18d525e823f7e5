"""Leases, the rendezvous, and the servers of a machine. Runs in the launcher."""
