# A parameter server and any number of elastic workers in C. Run in the top folder:
#
#   export COMPOSE_FILE=deploy/compose.c.yaml
#   docker compose up --build --scale worker=5 worker && docker compose run --rm worker
#
# `docker compose up` succeeds even if its workers fail. The second command starts one more worker,
# which loads the result, and fails if the training has failed. The model stays on the server until
# `docker compose down --volumes`. docs/elastic.md is the guide.
name: gradfold-c

services:
  gradfoldd:
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    image: gradfoldd
    pull_policy: never # an image of this name in a registry is not ours
    environment:
      GRADFOLDD_STATE_DIR: /var/lib/gradfold/jobs # the model then survives a power failure
    volumes:
      - server:/var/lib/gradfold
    read_only: true
    cap_drop: [ALL]

  # Over a network, a client needs a token. Each start makes one for all jobs, valid for 30 days.
  token:
    image: gradfoldd
    pull_policy: never
    depends_on:
      gradfoldd:
        condition: service_healthy
    user: root # only root can read the secrets of another user
    entrypoint: [bash, -ec]
    command:
      - |
        install -m 400 -o 1000 /dev/null /token/new
        gradfoldctl token new --quiet --job '*' >/token/new
        mv /token/new /token/token
    network_mode: none
    volumes:
      - server:/var/lib/gradfold:ro
      - token:/token

  worker:
    build:
      context: ..
      dockerfile: deploy/Dockerfile
      target: c-worker
    command: [/digits.csv, "100"] # a micro-batch takes 100 ms, so you have time to kill a worker
    environment:
      GRADFOLD_SERVER: gradfoldd:7433
      GRADFOLD_TOKEN_FILE: /token/token
    volumes:
      - token:/token:ro
    depends_on:
      token:
        condition: service_completed_successfully
    stop_signal: SIGKILL # a worker has nothing to save
    cap_drop: [ALL]

volumes:
  server:
  token:
