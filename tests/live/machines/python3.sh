#!/bin/sh
# python3 -m venv --clear FOLDER
set -eu
test "$1 $2 $3" = "-m venv --clear"
rm -rf "$4"
mkdir -p "$4/bin"
cp "$TOOLS/pip.sh" "$4/bin/pip"
