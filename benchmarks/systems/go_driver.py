"""Load generators in Go for etcd and Redis. A Python client would be the bottleneck and would favour kvbus."""

import json
import os
import shutil
from pathlib import Path
from typing import cast

from benchmarks.harness.measurement import (
    BATCH_KEYS,
    KEYS,
    OPEN_LOOP_PUT_SHARE,
    OPEN_LOOP_RATE,
    VALUE_BYTES,
    WARMUP_SECONDS,
    BenchmarkError,
    Sample,
    parse_open_loop,
)
from benchmarks.harness.processes import run

_SOURCES = Path(__file__).parent / "peer_load"
# Debian's golang-*-dev packages install their sources here.
_GOPATH = Path("/usr/share/gocode")
_BUILD_SECONDS = 300.0
_FILL_SECONDS = 130.0
# The load generator has its own timeout, ten seconds after the end of the measurement.
_GRACE_SECONDS = 20.0


def has_go() -> bool:
    """Return whether the Go compiler is installed."""
    return shutil.which("go") is not None


def has_package(path: str) -> bool:
    """Return whether a Debian package has installed the Go package ``path``."""
    return (_GOPATH / "src" / path).is_dir()


def build(binary: Path, *sources: str) -> Path:
    """Compile files of ``peer_load`` into ``binary``, and return that path."""
    settings = ["env", f"GOPATH={_GOPATH}", "GO111MODULE=off", "GOFLAGS="]
    if "GOCACHE" not in os.environ and "HOME" not in os.environ:
        settings.append(f"GOCACHE={binary.parent / 'go-cache'}")
    run([*settings, "go", "build", "-o", str(binary), *(str(_SOURCES / name) for name in sources)], _BUILD_SECONDS)
    return binary


class GoDriver:
    """A load generator built from ``loop.go`` and ``<peer>.go``, for servers at ``addresses``."""

    def __init__(
        self,
        peer: str,
        folder: Path,
        addresses: list[str],
        keys: int = KEYS,
        value_bytes: int = VALUE_BYTES,
        batch_keys: int = BATCH_KEYS,
    ) -> None:
        self._keys, self._value_bytes, self._batch_keys = keys, value_bytes, batch_keys
        self._binary = build(folder / f"{peer}-load", "loop.go", f"{peer}.go")
        self._addresses = ",".join(addresses)

    def fill(self) -> None:
        """Write every key once."""
        self._run("fill", 1, 0.0, _FILL_SECONDS)

    def measure(self, op: str, clients: int, seconds: float) -> Sample:
        """Run ``clients`` concurrent clients in a closed loop for ``seconds``."""
        return Sample.from_map(self._run(op, clients, seconds, seconds + _GRACE_SECONDS))

    def measure_open_loop(self, clients: int, seconds: float) -> tuple[Sample, Sample]:
        """Send gets and puts at random times through ``clients`` connections, and return their two samples."""
        return parse_open_loop(self._run("mixed", clients, seconds, seconds + _GRACE_SECONDS))

    def measure_puts_at(self, rate: float, clients: int, seconds: float) -> Sample:
        """Send ``rate`` puts per second at random times through ``clients`` connections."""
        return parse_open_loop(self._run("mixed", clients, seconds, seconds + _GRACE_SECONDS, rate, put_share=1))[1]

    def _run(
        self,
        op: str,
        clients: int,
        seconds: float,
        limit_seconds: float,
        rate: float = OPEN_LOOP_RATE,
        put_share: float = OPEN_LOOP_PUT_SHARE,
    ) -> dict[str, object]:
        options = {
            "addresses": self._addresses, "op": op, "clients": clients, "seconds": seconds,
            "warmup": WARMUP_SECONDS, "keys": self._keys, "value": self._value_bytes, "batch": self._batch_keys,
            "rate": rate, "put-share": put_share,
        }  # fmt: skip
        command = [str(self._binary), *(f"-{name}={value}" for name, value in options.items())]
        stdout = run(command, limit_seconds)
        try:
            return cast("dict[str, object]", json.loads(stdout))
        except ValueError:
            raise BenchmarkError(f"{self._binary.name} printed no JSON: {stdout!r}") from None
