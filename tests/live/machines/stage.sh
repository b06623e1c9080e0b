#!/bin/bash
# Runs the file $2 beside four machines, 10.0.0.1 to 10.0.0.4: a network namespace each, with an /etc, /opt and /var/lib of
# its own. Their names are a, b, c and d. $1 is an empty folder, $3 the Python with kvbus.
set -eu
STAGE=$1
TOOLS=$(cd "$(dirname "$0")" && pwd)
export STAGE TOOLS PYTHON=$3
mount -t tmpfs machines "$STAGE"
mkdir "$STAGE/bin" "$STAGE/there"
for tool in ssh scp pip kvbus; do ln -s "$TOOLS/$tool.sh" "$STAGE/bin/$tool"; done
ln -s "$TOOLS/python3.sh" "$STAGE/there/python3"
printf '#!/bin/sh\nexec "$PYTHON" "$TOOLS/systemctl.py" "$@"\n' > "$STAGE/there/systemctl"
chmod +x "$STAGE/there/systemctl"

python_home=$("$PYTHON" -c 'import os, sys; print(os.path.realpath(sys.base_prefix))')

ip link set lo up
ip link add machines type bridge
ip address add 10.0.0.254/24 dev machines
ip link set machines up
for number in 1 2 3 4; do
  own=$STAGE/own-$number
  mkdir -p "$own/opt" "$own/var/lib"
  cp -a /etc "$own/etc"
  # The machine's own /opt would hide a Python that is installed there.
  if [[ $python_home == /opt/* ]]; then mount --bind --mkdir "$python_home" "$own$python_home"; fi
  unshare --net --mount sh -ec "
    for each in etc opt var/lib; do mount --rbind $own/\$each /\$each; done
    touch $own/is-up
    exec sleep infinity" &
  until [ -e "$own/is-up" ]; do sleep 0.02; done
  echo $! > "$STAGE/10.0.0.$number"
  ip link add "machine$number" type veth peer name eth0 netns $!
  ip link set "machine$number" master machines up
  nsenter --target $! --net sh -ec "ip link set lo up; ip address add 10.0.0.$number/24 dev eth0; ip link set eth0 up"
done

# What a name server would do.
name() {
  ln -sf "$2" "$STAGE/$1"
  grep -v " $1\$" /etc/hosts > "$STAGE/hosts" || true
  echo "$2 $1" >> "$STAGE/hosts"
  cat "$STAGE/hosts" > /etc/hosts
}
cp /etc/hosts "$STAGE/own-hosts"
mount --bind "$STAGE/own-hosts" /etc/hosts
name a 10.0.0.1
name b 10.0.0.2
name c 10.0.0.3
name d 10.0.0.4
PATH=$STAGE/bin:$PATH
. "$2"
