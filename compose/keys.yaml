# Runs the nodes as a secured cluster (docs/operations/security.md). The first start generates the credentials in a separate volume.
# docker compose -f compose/compose.yaml -f compose/keys.yaml up --detach --wait
x-locked: &locked
  depends_on:
    keygen: { condition: service_completed_successfully }
  environment: { KVBUS_SECURITY__KEYS: /keys, KVBUS_KEY: /keys/admin.key }
  volumes: ["keys:/keys"]

services:
  keygen:
    image: kvbus
    pull_policy: never
    entrypoint: [sh, -c, "test -e /keys/admin.key || kvbus keygen --keys /keys"]
    healthcheck: { test: [CMD, "true"] }
    volumes: ["keys:/keys"]
  n1: *locked
  n2: *locked
  n3: *locked
  n4: *locked
  gateway: *locked
  traffic: *locked

volumes:
  keys:
