# Asks for GPUs for the workers of compose.yaml. Untried: no container has run with a GPU.
#
#   docker compose -f deploy/torchrun/compose.yaml -f deploy/torchrun/compose.gpu.yaml up --build
#
# The host needs the NVIDIA Container Toolkit. Docker gives all workers the same GPU. Your program
# must move its model there: client/examples/ddp.py stays on the CPU.
services:
  worker0: &gpu
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: 1, capabilities: [gpu]}
  worker1: *gpu
