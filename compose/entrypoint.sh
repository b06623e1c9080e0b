#!/bin/sh
# Run "kvbus ARGUMENTS". Without arguments, run a node with settings from the environment (KVBUS_SECTION__KEY).
set -eu
if [ $# -eq 0 ]; then
  set -- node --config "${KVBUS_CONFIG:-/dev/null}"
fi
# Set the data directory only for these commands, because each node of kvbus cluster up has its own.
case $1 in
  node | check-config) export KVBUS_NODE__DATA_DIR="${KVBUS_NODE__DATA_DIR:-/data}" ;;
esac
exec kvbus "$@"
