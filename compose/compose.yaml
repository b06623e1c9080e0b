name: kvbus

x-node: &node
  # The n1 service builds this image for all services. It is not in any registry.
  image: kvbus
  pull_policy: never
  init: true
  restart: unless-stopped
  # A node finishes the requests in flight before it stops.
  stop_grace_period: 30s
  # This repeats the Dockerfile's health check, which is missing from images that Podman builds.
  healthcheck:
    test: [CMD, python, -c, "from urllib.request import *; build_opener(ProxyHandler({})).open('http://127.0.0.1:7403/readyz', timeout=4)"]
    interval: 5s
    timeout: 5s
    start_period: 60s

x-settings: &settings
  KVBUS_CLUSTER__NAME: compose
  # Empty volumes found a new cluster. Remove this line if you keep the cluster.
  KVBUS_CLUSTER__EXISTING: "false"
  # This setting has no effect on volumes that were created without it.
  KVBUS_CLUSTER__RAFT_GROUPS: 8
  KVBUS_LISTEN__CLIENT: tcp://0.0.0.0:7400
  KVBUS_LISTEN__PEER: tcp://0.0.0.0:7401
  KVBUS_LISTEN__GOSSIP: tcp://0.0.0.0:7402
  KVBUS_LISTEN__HTTP: 0.0.0.0:7403
  # Traffic is not encrypted, so the ports below are published only on the loopback interface.
  KVBUS_SECURITY__INSECURE: "true"
  # The addresses for kvbus commands that run in the container.
  KVBUS_CONNECT: n1:7400,n2:7400,n3:7400

x-first-members: &first-members
  <<: *settings
  KVBUS_CLUSTER__INITIAL_MEMBERS: |
    [
      { name = "n1", client = "tcp://n1:7400", peer = "tcp://n1:7401", gossip = "tcp://n1:7402" },
      { name = "n2", client = "tcp://n2:7400", peer = "tcp://n2:7401", gossip = "tcp://n2:7402" },
      { name = "n3", client = "tcp://n3:7400", peer = "tcp://n3:7401", gossip = "tcp://n3:7402" },
    ]

services:
  n1:
    <<: *node
    build:
      context: ..
      dockerfile: compose/Dockerfile
    environment: { <<: *first-members, KVBUS_NODE__NAME: n1 }
    ports: ["127.0.0.1:7400:7400", "127.0.0.1:7403:7403"]
    volumes: ["n1:/data"]
  n2:
    <<: *node
    environment: { <<: *first-members, KVBUS_NODE__NAME: n2 }
    ports: ["127.0.0.1:7410:7400", "127.0.0.1:7413:7403"]
    volumes: ["n2:/data"]
  n3:
    <<: *node
    environment: { <<: *first-members, KVBUS_NODE__NAME: n3 }
    ports: ["127.0.0.1:7420:7400", "127.0.0.1:7423:7403"]
    volumes: ["n3:/data"]

  # This node joins the running cluster.
  n4:
    <<: *node
    profiles: [fourth]
    environment:
      <<: *settings
      KVBUS_NODE__NAME: n4
      KVBUS_NODE__HOST: n4
      KVBUS_CLUSTER__JOIN: '["tcp://n1:7400", "tcp://n2:7400", "tcp://n3:7400"]'
    ports: ["127.0.0.1:7430:7400", "127.0.0.1:7433:7403"]
    volumes: ["n4:/data"]

  # Serves Redis clients and HTTP without TLS or passwords, so its ports are published only on the loopback interface.
  gateway:
    <<: *node
    profiles: [gateway]
    depends_on:
      n1: { condition: service_healthy }
    environment: { KVBUS_CONNECT: "n1:7400,n2:7400,n3:7400" }
    command:
      [gateway, --redis, "0.0.0.0:6379", --db, 0=redis, --create, --http, "0.0.0.0:8080", --allow-host, gateway, --insecure]
    healthcheck:
      test: [CMD, python, -c, "from urllib.request import *; build_opener(ProxyHandler({})).open('http://127.0.0.1:8080/healthz', timeout=4)"]
      interval: 5s
      start_period: 30s
    ports: ["127.0.0.1:6379:6379", "127.0.0.1:8080:8080"]

  # Generates on the order of a hundred AP and CP requests per second, so that the dashboards have data to show.
  traffic:
    <<: *node
    profiles: [monitoring]
    depends_on:
      n1: { condition: service_healthy }
    # The inherited health check needs a node. Without a health check, "up --wait" fails in some Compose versions.
    healthcheck: { test: [CMD, "true"], interval: 5s }
    entrypoint: [python, /traffic.py]
    command: ["kvbus://n1,n2,n3"]
    # The z option lets containers read the file under SELinux.
    volumes: ["./traffic.py:/traffic.py:ro,z"]

  prometheus:
    image: docker.io/prom/prometheus:v3.5.0
    profiles: [monitoring]
    restart: unless-stopped
    ports: ["127.0.0.1:9090:9090"]
    volumes:
      - ./prometheus.yml:/etc/prometheus/prometheus.yml:ro,z
      - ../grafana/rules:/etc/prometheus/rules:ro,z
      - prometheus:/prometheus
    healthcheck:
      test: [CMD, wget, -Y, "off", --quiet, --spider, "http://127.0.0.1:9090/-/ready"]
      interval: 5s
      start_period: 30s

  grafana:
    image: docker.io/grafana/grafana:13.2.3
    profiles: [monitoring]
    restart: unless-stopped
    depends_on:
      prometheus: { condition: service_healthy }
    ports: ["127.0.0.1:3000:3000"]
    environment:
      GF_AUTH_ANONYMOUS_ENABLED: "true"
      # Bypass any proxy from Docker's configuration.
      NO_PROXY: prometheus
      GF_DASHBOARDS_DEFAULT_HOME_DASHBOARD_PATH: /etc/grafana/dashboards/overview.json
    volumes:
      - ../grafana/provisioning/datasources:/etc/grafana/provisioning/datasources:ro,z
      - ../grafana/provisioning/dashboards:/etc/grafana/provisioning/dashboards:ro,z
      - ../grafana/dashboards:/etc/grafana/dashboards:ro,z

volumes:
  n1:
  n2:
  n3:
  n4:
  prometheus:
