name: CI

on:
  push:
    branches: [main]
  pull_request:
  schedule:
    - cron: "17 2 * * *"
    - cron: "17 5 * * 0"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  checks:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 45
    # The scripts in .ci install Debian's packages. The tests need root, network namespaces and mounts.
    container: &debian
      image: node:26-bookworm
      options: --init --privileged
    steps:
      - uses: actions/checkout@v7
      - &micromamba
        uses: mamba-org/setup-micromamba@v3
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - run: .ci/run

  python:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 20
    strategy:
      fail-fast: false
      matrix:
        # The oldest and the newest supported version.
        python: ["3.14", "3.15"]
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version: ${{ matrix.python }}
      - run: make test

  # The quick start of compose/README.md.
  compose:
    if: github.event_name != 'schedule'
    runs-on: ubuntu-latest
    timeout-minutes: 15
    env:
      COMPOSE_FILE: compose/compose.yaml
    steps:
      - uses: actions/checkout@v7
      - name: Build the image and start three nodes
        run: docker compose up --detach --wait
      - name: Write through one container and read through another
        run: |
          docker compose exec -T n1 kvbus put cart beer
          docker compose exec -T n2 kvbus get cart | grep beer
      - name: Check that the health check's imports have bytecode
        run: docker compose exec -T n1 python -c 'import os, urllib.request; os.stat(urllib.request.__spec__.cached)'
      - name: Start the monitoring profile
        run: docker compose --profile monitoring up --detach --wait
      - name: Check that Grafana has the dashboard and the metrics of three nodes
        timeout-minutes: 3
        run: |
          grafana() { curl --fail --silent --show-error "http://127.0.0.1:3000/api/$1"; }
          query='datasources/proxy/uid/kvbus/api/v1/query?query=kvbus_build_info'
          until [ "$(grafana "$query" | jq '.data.result | length')" = 3 ]; do sleep 5; done
          until grafana dashboards/uid/kvbus-overview > /dev/null; do sleep 5; done
      - if: failure()
        run: docker compose --profile monitoring logs --tail 100

  nightly:
    if: github.event.schedule == '17 2 * * *' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container: *debian
    steps:
      - uses: actions/checkout@v7
        with:
          # The rolling upgrade extracts the last release from the history.
          fetch-depth: 0
      # The runner's user owns the workspace, so git would refuse to read it as the container's root.
      - &trust-workspace
        run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      - *micromamba
      - run: .ci/nightly

  weekly:
    if: github.event.schedule == '17 5 * * 0' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 300
    container: *debian
    steps:
      - uses: actions/checkout@v7
        with:
          fetch-depth: 0
      - *trust-workspace
      - *micromamba
      - run: git clone --depth 1 --branch 8.0.1 https://github.com/valkey-io/valkey "$RUNNER_TEMP/valkey"
      - run: VALKEY_SOURCE="$RUNNER_TEMP/valkey" .ci/weekly

  soak:
    if: github.event.schedule == '17 2 * * *' || github.event_name == 'workflow_dispatch'
    runs-on: ubuntu-latest
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@v7
      - uses: actions/setup-python@v6
        with:
          python-version-file: .python-version
      - run: make soak MINUTES=30
