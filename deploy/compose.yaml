# Three parameter servers and any number of elastic workers in C. Run in the top folder:
#
#   export COMPOSE_FILE=deploy/compose.yaml
#   docker compose up --build --scale worker=5 worker && docker compose run --rm worker
#
# `docker compose up` succeeds even if its workers fail. The second command starts one more worker,
# which loads the result, and fails if the training has failed. The model stays in the volume
# "checkpoints" until `docker compose down --volumes`. "Compose" in docs/deploy.md is the guide.
#
# All servers read one key from the volume "identity". A server's own volume has only its jobs. So
# the workers' token is also valid for a server that starts again with an empty volume.
name: gradfold-c

services:
  # The first start makes the servers' key. Each start makes a 30-day token for all jobs.
  token:
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    image: gradfoldd
    pull_policy: never # an image of this name in a registry is not ours
    user: root # the key is for the user gradfold, and the token is for the workers' user 1000
    environment:
      GRADFOLDD_IDENTITY: /identity
    entrypoint: [bash, -ec]
    command:
      - |
        chmod 700 /identity
        gradfoldctl token init /identity
        chown -R gradfold: /identity
        install -m 400 -o 1000 /dev/null /token/new
        gradfoldctl token new --quiet --job '*' >/token/new
        mv /token/new /token/token
    network_mode: none
    volumes:
      - identity:/identity
      - token:/token

  # The DNS name "server" stands for all replicas.
  server:
    image: gradfoldd
    pull_policy: never
    scale: 3
    depends_on:
      token:
        condition: service_completed_successfully
    environment:
      GRADFOLDD_IDENTITY: /identity
      GRADFOLDD_STATE_DIR: /var/lib/gradfold/jobs
      # For gradfoldctl in `docker compose exec`.
      GRADFOLD_SERVER: server:7433
      GRADFOLD_TOKEN_FILE: /identity/root.token
    volumes:
      - identity:/identity:ro
      - /var/lib/gradfold # a volume without a name, so that each replica has its own
    read_only: true
    cap_drop: [ALL]

  worker:
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      target: c-worker
    command: [/digits.csv, "100"] # a micro-batch takes 100 ms, so you have time to kill a worker
    environment:
      GRADFOLD_SERVER: server:7433
      GRADFOLD_TOKEN_FILE: /token/token
      GRADFOLD_CHECKPOINT_DIR: /checkpoints
    volumes:
      - token:/token:ro
      - checkpoints:/checkpoints
    depends_on: [server] # so Compose stops the servers only after the workers have left
    stop_grace_period: 1m # for the current step and a checkpoint
    init: true
    cap_drop: [ALL]

volumes:
  checkpoints:
  identity:
  token:
