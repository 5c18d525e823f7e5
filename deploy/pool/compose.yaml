# A pool of servers for spread jobs. SERVERS is their number. docs/spread.md is the guide.
#
#   export COMPOSE_FILE=deploy/pool/compose.yaml SERVERS=3
#   docker compose up --build --detach --wait server backup
#   docker compose run --rm worker python3 /src/PROGRAM
#
# Compose names the containers gradfold-pool-server-1, -2 and so on, which gives the ordered list.
# The list decides where a job is stored, so export your jobs before you change SERVERS.
name: gradfold-pool

x-list: &list "${COMPOSE_PROJECT_NAME}-server-{1..${SERVERS:?set it to the number of servers}}:7433"

services:
  token:
    extends: {file: ../compose.yaml, service: token}

  server:
    image: gradfoldd
    pull_policy: never
    scale: ${SERVERS}
    restart: unless-stopped # a spread job needs every server
    depends_on:
      token:
        condition: service_completed_successfully
    environment:
      GRADFOLDD_IDENTITY: /identity
      # For gradfoldctl in `docker compose exec`.
      GRADFOLD_SERVER: *list
      GRADFOLD_TOKEN_FILE: /identity/root.token
    # Compose tells a replica neither its number, nor gives it a named volume of its own. So the
    # replica finds the name that has its address, and uses the directory with that number.
    entrypoint: [bash, -ec]
    command:
      - |
        own=" $$(hostname -I) "
        for number in {1..${SERVERS}}; do
          read -r address _ < <(getent hosts ${COMPOSE_PROJECT_NAME}-server-$$number.) || continue
          [[ $$own != *" $$address "* ]] || exec gradfoldd --state-dir /var/lib/gradfold/$$number
        done
        echo "cannot start: this container is not one of $$GRADFOLD_SERVER. Compose does not" \
          "reuse the number of a removed container. Run 'docker compose down' without --volumes," \
          "which keeps the jobs, and then 'docker compose up --detach --wait server'" >&2
        exit 1
    volumes:
      - identity:/identity:ro
      - state:/var/lib/gradfold
    read_only: true
    cap_drop: [ALL]

  # Exports each job to the volume "backups". A file is replaced only by a complete one.
  backup:
    image: gradfoldd
    pull_policy: never
    restart: unless-stopped
    depends_on: [server]
    environment:
      GRADFOLD_SERVER: *list
      GRADFOLD_TOKEN_FILE: /identity/root.token
    entrypoint: [bash, -c]
    command:
      - |
        while sleep ${BACKUP_EVERY:-1h}; do
          for job in $$(gradfoldctl jobs); do
            gradfoldctl export --force -- "$$job" "$$job.safetensors"
          done
        done
    # The image's check is for a server, and `up --wait` fails if a check is disabled.
    healthcheck: {test: [CMD, test, -r, /identity/root.token]}
    volumes:
      - identity:/identity:ro
      - backups:/var/lib/gradfold # the image's user owns this directory
    working_dir: /var/lib/gradfold
    init: true
    read_only: true
    cap_drop: [ALL]

  # Runs your program. It sees the current directory as /src, and can write to /results.
  worker:
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
      target: worker
      args: {PIP_PACKAGES: numpy} # add the libraries of your program
    entrypoint: []
    command: [gradfoldctl, status]
    environment:
      GRADFOLD_SERVER: *list
      GRADFOLD_TOKEN_FILE: /token/token
    volumes:
      - token:/token:ro
      - ${PWD}:/src:ro
      - results:/results
    working_dir: /results
    init: true
    cap_drop: [ALL]

volumes:
  backups:
  identity:
  results:
  state:
  token:
