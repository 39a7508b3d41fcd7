# Three servers, Prometheus and Grafana on one machine:
#   docker compose -f deploy/compose.yaml up --build -d
#   docker compose -f deploy/compose.yaml run --rm job      (set STEPS=2000 to train longer)
# The first command creates the TLS certificates.
# The monitoring page is at http://localhost:7191, and Grafana is at http://localhost:3000.
name: paramserver

x-server: &server
  image: paramserver
  pull_policy: never
  command: ["server"]
  restart: unless-stopped
  stop_grace_period: 30s
  depends_on:
    certs: {condition: service_completed_successfully}
  healthcheck:
    # Bypasses the HTTP proxy that Docker may configure in containers.
    test: ["CMD", "python", "-c", "import urllib.request as r; r.build_opener(r.ProxyHandler({})).open('http://127.0.0.1:7191/healthz', timeout=5)"]
    interval: 10s
    timeout: 6s
    start_period: 60s

x-environment: &environment
  PARAMSERVER_MEMBERS: 1=server-1:7101,2=server-2:7101,3=server-3:7101
  PARAMSERVER_DATA_DIR: /data
  # raft or paxos. It cannot change after the first start.
  PARAMSERVER_PROTOCOL: ${PROTOCOL:-raft}
  PARAMSERVER_LISTEN: 0.0.0.0:7101
  PARAMSERVER_METRICS_LISTEN: 0.0.0.0:7191
  PARAMSERVER_TLS_CA: /certs/ca.crt
  PARAMSERVER_REQUIRE_TLS: "true"
  # The monitoring port has no TLS. It is published only to this machine.
  PARAMSERVER_ALLOW_REMOTE: "true"

services:
  # Renews the certificates at each `up`. On a single machine, the CA key can share their volume.
  # Only this service builds the image: parallel builds of one tag can fail with "image already exists".
  certs:
    image: paramserver
    build:
      context: ..
      dockerfile: deploy/Containerfile
    command: ["certs", "create", "/certs", "--hosts", "server-1,server-2,server-3"]
    volumes: ["certs:/certs"]
  server-1:
    <<: *server
    environment:
      <<: *environment
      PARAMSERVER_NODE: "1"
      PARAMSERVER_TLS_CERT: /certs/server-1.crt
      PARAMSERVER_TLS_KEY: /certs/server-1.key
    volumes: ["data-1:/data", "certs:/certs:ro"]
    ports: ["127.0.0.1:7191:7191"]
  server-2:
    <<: *server
    environment:
      <<: *environment
      PARAMSERVER_NODE: "2"
      PARAMSERVER_TLS_CERT: /certs/server-2.crt
      PARAMSERVER_TLS_KEY: /certs/server-2.key
    volumes: ["data-2:/data", "certs:/certs:ro"]
  server-3:
    <<: *server
    environment:
      <<: *environment
      PARAMSERVER_NODE: "3"
      PARAMSERVER_TLS_CERT: /certs/server-3.crt
      PARAMSERVER_TLS_KEY: /certs/server-3.key
    volumes: ["data-3:/data", "certs:/certs:ro"]

  job:
    image: paramserver
    pull_policy: never
    profiles: ["job"]
    shm_size: 1gb
    command: ["launch", "-n", "2", "--", "paramserver", "worker", "--steps", "${STEPS:-500}"]
    environment:
      PARAMSERVER_SERVERS: server-1:7101,server-2:7101,server-3:7101
      PARAMSERVER_TLS_CA: /certs/ca.crt
      PARAMSERVER_TLS_CERT: /certs/client.crt
      PARAMSERVER_TLS_KEY: /certs/client.key
    volumes: ["certs:/certs:ro"]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    command: ["--config.file=/etc/prometheus/prometheus.yml"]
    volumes:
      - ./prometheus:/etc/prometheus:ro
      - prometheus:/prometheus
  grafana:
    image: docker.io/grafana/grafana:12.1.0
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      GF_ANALYTICS_REPORTING_ENABLED: "false"
    volumes:
      - ./grafana/provisioning:/etc/grafana/provisioning:ro
      - ./grafana/paramserver.json:/var/lib/grafana/dashboards/paramserver.json:ro
    ports: ["127.0.0.1:3000:3000"]

volumes:
  certs:
  data-1:
  data-2:
  data-3:
  prometheus:
