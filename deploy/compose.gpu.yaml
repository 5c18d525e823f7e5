# Asks for GPUs for the workers of compose.yaml. Untried: no container has run with a GPU.
#
#   docker compose -f deploy/compose.yaml -f deploy/compose.gpu.yaml up --build
#
# The host needs the NVIDIA Container Toolkit. Docker gives all workers the same GPU. To use several
# GPUs of one host, set `count: all` here, and --nnodes and replicas to 1 in compose.yaml.
services:
  worker:
    deploy:
      resources:
        reservations:
          devices:
            - {driver: nvidia, count: 1, capabilities: [gpu]}
