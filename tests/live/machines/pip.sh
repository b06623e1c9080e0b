#!/bin/sh
# pip wheel … --wheel-dir FOLDER SOURCE and, in an environment, pip install … WHEEL …: kvbus is the code under test.
set -eu
case "$*" in
  "wheel --no-deps --wheel-dir "*" kvbus-package") touch "$4/kvbus-1.whl" ;;
  "wheel --no-deps --wheel-dir "*" newer-package") touch "$4/kvbus-2.whl" ;;
  "install /opt/kvbus-1.whl uvloop obstore") test -f "$2" && cp "$TOOLS/kvbus.sh" "$(dirname "$0")/kvbus" ;;
  *) echo "this pip does not know $*" >&2; exit 2 ;;
esac
