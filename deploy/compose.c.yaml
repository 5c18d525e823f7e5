# A parameter server and three workers in C, which print their equal weights. Run in the top folder:
#
#   docker compose -f deploy/compose.c.yaml up --build worker-0 worker-1 worker-2
#
# The server stays for the next run, until `docker compose -f deploy/compose.c.yaml down --volumes`.
# docs/c-client.md explains the workers.
name: gradfold-c

x-worker: &worker
  build:
    context: ..
    dockerfile: deploy/Dockerfile
    target: c-worker
  environment:
    GRADFOLD_TOKEN_FILE: /token/token
  volumes:
    - token:/token:ro
  depends_on:
    token:
      condition: service_completed_successfully
  cap_drop: [ALL]

services:
  gradfoldd:
    build:
      context: ..
      dockerfile: deploy/Dockerfile
    image: gradfoldd
    pull_policy: never # an image of this name in a registry is not ours
    volumes:
      - secrets:/var/lib/gradfold
    read_only: true
    cap_drop: [ALL]

  # Over a network, a client needs a token. This one allows only the workers' job, for an hour.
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
        install -m 400 -o 1000 /dev/null /token/token
        gradfoldctl token new --quiet --job c-digits --for 1h >/token/token
    network_mode: none
    volumes:
      - secrets:/var/lib/gradfold:ro
      - token:/token

  worker-0:
    <<: *worker
    command: [gradfoldd:7433, "0", "3", /digits.csv]
  worker-1:
    <<: *worker
    command: [gradfoldd:7433, "1", "3", /digits.csv]
  worker-2:
    <<: *worker
    command: [gradfoldd:7433, "2", "3", /digits.csv]

volumes:
  secrets:
  token:
