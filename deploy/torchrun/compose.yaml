# Two workers that train under torchrun, and a dedicated server with Prometheus and Grafana. Run in
# the top folder:
#
#   docker compose -f deploy/torchrun/compose.yaml up --build
#
# Then open http://127.0.0.1:3000 (Grafana) for the dashboard "gradfold" and the alerts. Other
# machines cannot reach these ports. "torchrun with Compose" in docs/deploy.md tells more.
# compose.gpu.yaml adds GPUs.
#
# 1. gradfoldd makes its secrets in the volume "secrets". Its jobs are there, too, so they survive
#    a new container.
# 2. The service "tokens" makes two tokens: that of the workers allows only their job, and that of
#    Prometheus only /metrics. Both end after an hour, and are replaced every 20 minutes.
# 3. The workers train. If one dies, the other fails, too, and Docker restarts both containers.
#    The program then resumes from its own checkpoint, in the volume "checkpoints".
# 4. Prometheus starts, and checks the certificate of the server.
name: gradfold

services:
  gradfoldd:
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
    image: gradfoldd
    pull_policy: never # an image of this name in a registry is not ours
    volumes:
      - secrets:/var/lib/gradfold
    networks: [workers, monitoring]
    ports:
      - 127.0.0.1:7433:7433 # for `gradfoldctl status` and `gradfoldctl dashboard`, with a token
    restart: unless-stopped
    read_only: true
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    mem_limit: 3g # the server uses nine tenths of this memory for jobs

  worker0: &worker
    build:
      context: ../..
      dockerfile: deploy/Dockerfile
      target: worker
      args:
        PIP_PACKAGES: torch==2.16.0 # add the libraries of your program
    command: # the arguments of torchrun
      - --nnodes=2
      - --master-addr=worker0
      - train.py
      - ${STEPS:-10000}
      - --checkpoint=/checkpoints/train.pt
    environment: &environment
      PET_NODE_RANK: 0 # torchrun's --node-rank
      GRADFOLD_JOB: training
      GRADFOLD_SERVER: gradfoldd:7433
      GRADFOLD_TOKEN_FILE: /worker-token/token
    volumes:
      - ../../client/examples/ddp.py:/var/lib/worker/train.py:ro # your program
      - checkpoints:/checkpoints
      - results:/results # for what your program saves
      - worker-token:/worker-token:ro
    networks: [workers]
    depends_on:
      tokens:
        condition: service_healthy
    init: true
    restart: on-failure:20 # a limit, because a program with a bug fails each time
    cap_drop: [ALL]
    security_opt: ["no-new-privileges:true"]
    shm_size: 1g # for the processes of a DataLoader

  worker1:
    <<: *worker
    environment:
      <<: *environment
      PET_NODE_RANK: 1

  tokens:
    image: gradfoldd
    pull_policy: never
    depends_on:
      gradfoldd:
        condition: service_healthy
    # Only root can read the secrets of another user. Workers are user 1000, Prometheus is 65534.
    user: root
    entrypoint: [bash, -ec]
    command:
      - |
        sed -n '/BEGIN CERT/,/END CERT/p' /var/lib/gradfold/identity.pem >/tokens/server.crt
        while true; do
          install -m 400 -o 1000 /dev/null /worker-token/new
          gradfoldctl token new --quiet --job training --for 1h >/worker-token/new
          mv /worker-token/new /worker-token/token
          install -m 400 -o 65534 /dev/null /tokens/new
          gradfoldctl token new --quiet --role metrics --for 1h >/tokens/new
          mv /tokens/new /tokens/prometheus
          sleep 20m
        done
    healthcheck:
      test: [CMD, test, -s, /tokens/prometheus]
      interval: 1s
    init: true
    network_mode: none
    restart: unless-stopped
    volumes:
      - secrets:/var/lib/gradfold:ro
      - tokens:/tokens
      - worker-token:/worker-token

  prometheus:
    image: prom/prometheus:v3.16.0
    command: [--config.file=/etc/prometheus/prometheus.yml]
    volumes:
      - ../monitoring/prometheus.yml:/etc/prometheus/prometheus.yml:ro
      - ../monitoring/alerts.yml:/etc/prometheus/alerts.yml:ro
      - tokens:/tokens:ro
    networks: [monitoring]
    depends_on:
      tokens:
        condition: service_healthy
    restart: unless-stopped

  grafana:
    image: grafana/grafana:13.2.3
    environment:
      # All users of this machine can watch. Nobody can log in: the first password is public.
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_AUTH_BASIC_ENABLED: "false"
      GF_AUTH_DISABLE_LOGIN_FORM: "true"
      # Other dashboards in the same browser cannot read it under a different name.
      GF_SERVER_DOMAIN: 127.0.0.1
      GF_SERVER_ENFORCE_DOMAIN: "true"
    volumes:
      - ../monitoring/grafana/datasource.yaml:/etc/grafana/provisioning/datasources/gradfold.yaml:ro
      - ../monitoring/grafana/dashboards.yaml:/etc/grafana/provisioning/dashboards/gradfold.yaml:ro
      - ../monitoring/grafana/dashboard.json:/var/lib/grafana/dashboards/gradfold.json:ro
    networks: [monitoring]
    ports:
      - 127.0.0.1:3000:3000
    depends_on: [prometheus]
    restart: unless-stopped

networks:
  workers:
  monitoring:

volumes:
  checkpoints:
  results:
  secrets:
  tokens:
  worker-token:
