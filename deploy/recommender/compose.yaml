# Two workers that train client/examples/recommender.py with ServerOptimizer. docs/optimizer.md is
# the guide. Install the package wordnet-base on the host, and run in the top folder:
#
#   export COMPOSE_FILE=deploy/recommender/compose.yaml
#   docker compose up --build worker0 worker1
#   docker compose run --rm worker0 gradfoldctl export recommender /results/model.safetensors
#
# The workers need only the server, and no torchrun. Docker restarts a failed container alone, and
# the others wait for it. The job stays in the volume "state" until `docker compose down --volumes`.
name: gradfold-recommender

services:
  token:
    extends: {file: ../compose.yaml, service: token}

  server:
    image: gradfoldd
    pull_policy: never
    restart: unless-stopped
    depends_on:
      token:
        condition: service_completed_successfully
    environment:
      GRADFOLDD_IDENTITY: /identity
      GRADFOLDD_STATE_DIR: /var/lib/gradfold/jobs
    volumes:
      - identity:/identity:ro
      - state:/var/lib/gradfold
    read_only: true
    cap_drop: [ALL]

  worker0: &worker
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
      target: worker
      args: {PIP_PACKAGES: torch==2.16.0 safetensors} # add the libraries of your program
    entrypoint: []
    command: [python3, train.py]
    environment: &environment
      RANK: 0
      WORLD_SIZE: 2
      GRADFOLD_SERVER: server:7433
      GRADFOLD_TOKEN_FILE: /token/token
    volumes:
      - ../../client/examples/recommender.py:/var/lib/worker/train.py:ro # your program
      - /usr/share/wordnet:/usr/share/wordnet:ro # its data
      - token:/token:ro
      - results:/results
    depends_on: [server]
    restart: on-failure:20 # a limit, because a program with a bug fails each time
    init: true
    cap_drop: [ALL]

  worker1:
    <<: *worker
    environment:
      <<: *environment
      RANK: 1

volumes:
  identity:
  results:
  state:
  token:
