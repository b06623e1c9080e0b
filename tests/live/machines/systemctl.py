"""A fake ``systemctl`` for machines without systemd, which starts and stops the node from its unit file.

The node runs as root, because other users may be unable to read this Python installation. The script still checks that
the unit's user can read the configuration files.
"""

import os
import re
import shlex
import signal
import socket
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from configparser import ConfigParser
from pathlib import Path
from time import sleep

UNIT = Path("/etc/systemd/system/kvbus.service")
TEMPLATE = UNIT.with_stem("kvbus@")
PID = Path("/etc/kvbus.pid")
LOG = Path("/etc/kvbus.log")


def pid_file(instance: str) -> Path:
    return PID.with_stem(PID.stem + instance)


def instances() -> list[str]:
    """Return the instances of the template unit that ``kvbus.target`` starts."""
    return re.findall(r"kvbus@(\d+)\.service", UNIT.with_suffix(".target").read_text(encoding="utf-8"))


def start(instance: str = "") -> None:
    """Start the node, or an instance of the template unit, and wait for its readiness notification."""
    unit = ConfigParser(strict=False, interpolation=None)
    unit.read_string((TEMPLATE if instance else UNIT).read_text(encoding="utf-8").replace("%i", instance))
    service = unit["Service"]
    assert service["Type"] == "notify"
    user, state = service["User"], Path("/var/lib", service["StateDirectory"])
    subprocess.run(["install", "-d", "-o", user, "-m", service["StateDirectoryMode"], state], check=True)
    files = [str(path) for path in Path("/etc/kvbus").iterdir()]
    reading = ["setpriv", f"--reuid={user}", "--clear-groups", "cat", *files]
    subprocess.run(reading, stdout=subprocess.DEVNULL, check=True)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as notify_socket, LOG.open("ab") as log:
        notify_socket.bind("")  # The kernel chooses an abstract address.
        notify_socket.settimeout(0.1)
        process = subprocess.Popen(
            shlex.split(service["ExecStart"]),
            env={**os.environ, "NOTIFY_SOCKET": notify_socket.getsockname().decode().replace("\0", "@", 1)},
            stdin=subprocess.DEVNULL, stdout=log, stderr=log, start_new_session=True,
        )  # fmt: skip
        pid_file(instance).write_text(str(process.pid), encoding="utf-8")
        while process.poll() is None:
            try:
                if notify_socket.recv(100) == b"READY=1":
                    return
            except TimeoutError:
                continue
    sys.exit(f"the node has ended: {LOG.read_text(encoding='utf-8')[-2000:]}")


def stop(instance: str = "") -> None:
    """Stop the node cleanly."""
    command = Path("/proc", pid_file(instance).read_text(encoding="utf-8"), "cmdline")
    os.kill(int(command.parent.name), signal.SIGTERM)
    # A zombie process has an empty command line.
    while command.exists() and command.read_bytes():
        sleep(0.02)


match sys.argv[1:]:
    case ["enable", "--now", "kvbus.target"]:
        with ThreadPoolExecutor() as pool:
            list(pool.map(start, [each for each in instances() if not pid_file(each).exists()]))
    case ["disable", "--now", "kvbus.target"]:
        for each in instances():
            stop(each)
    case ["enable", "--now", unit_file]:
        UNIT.parent.mkdir(parents=True, exist_ok=True)
        UNIT.symlink_to(unit_file)
        start()
    case ["start", "kvbus"]:
        start()
    case ["stop", "kvbus"]:
        stop()
    case ["restart", "kvbus"]:
        if Path("/proc", PID.read_text(encoding="utf-8")).exists():
            stop()
        start()
    case ["daemon-reload"]:
        pass  # Each start reads the unit.
    case other:
        sys.exit(f"this systemctl does not know {other}")
