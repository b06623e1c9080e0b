"""A gateway process that belongs to a cluster under test."""

import subprocess
from collections.abc import Sequence
from pathlib import Path
from time import monotonic, sleep
from types import TracebackType
from typing import Self

from kvbus.local.launch import StartError
from kvbus.local.process import last_line, module_command, module_environment

_ANY_PORT = "127.0.0.1:0"
_LISTENING = "Listening on "
_START_SECONDS, _POLL_SECONDS = 30.0, 0.02


class Gateway:
    """A running ``kvbus gateway`` on two free loopback ports. :meth:`Cluster.gateway` starts one.

    Attributes:
        redis_url: The address for Redis clients, as ``redis://127.0.0.1:PORT``.
        http_url: The address for HTTP clients, as ``http://127.0.0.1:PORT``.
    """

    def __init__(self, arguments: Sequence[str], key: str, log: Path) -> None:
        self.redis_url = self.http_url = ""
        self._log = log
        with log.open("wb") as output:
            self._process = subprocess.Popen(
                module_command("kvbus", "gateway", "--redis", _ANY_PORT, "--http", _ANY_PORT, *arguments),
                env={**module_environment(), "KVBUS_KEY": key},
                stdin=subprocess.DEVNULL,
                stdout=output,
                stderr=subprocess.STDOUT,
            )

    @property
    def pid(self) -> int:
        """The id of the gateway's process."""
        return self._process.pid

    def wait_listening(self) -> None:
        """Wait until the gateway has reported its addresses.

        Raises:
            StartError: The gateway exited, or the wait timed out.
        """
        deadline = monotonic() + _START_SECONDS
        while self._process.poll() is None and monotonic() < deadline:
            lines = self._log.read_text(encoding="utf-8", errors="replace").split("\n")[:-1]
            if len(urls := [line.removeprefix(_LISTENING) for line in lines if line.startswith(_LISTENING)]) == 2:
                self.http_url, self.redis_url = sorted(urls)
                return
            sleep(_POLL_SECONDS)
        raise StartError(f"the gateway did not start: {last_line(self._log, 0)}")

    def close(self) -> None:
        """Kill the gateway. Further calls have no effect."""
        self._process.kill()
        self._process.wait()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, traceback: TracebackType | None
    ) -> None:
        self.close()
