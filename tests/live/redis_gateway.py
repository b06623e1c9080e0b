"""The gateway as a process, and the Redis clients that the tests run against it."""

import re
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import closing, contextmanager
from http.client import HTTPConnection
from pathlib import Path
from typing import NamedTuple

import pytest
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

from tests.interop.toolchains import node_command
from tests.tidy.tree import CHECKOUT

NODE_FOLDER = CHECKOUT / "tests" / "interop" / "redis"
PATIENT = ("--redis-deadline-ms", "20000")
"""The options for tests that must also pass on a busy machine."""
SESSIONS = {"mode": "cp", "placement": "one", "typed": True}


class RedisGateway(NamedTuple):
    port: int
    process: subprocess.Popen
    log: Path

    def client(self, **options) -> redis.Redis:
        """Return a redis-py client that does not hide a lost connection by retrying."""
        return redis.Redis("127.0.0.1", self.port, **{"socket_timeout": 30, "retry": Retry(NoBackoff(), 0), **options})

    def command(self, program: str, *arguments: str) -> list[str]:
        """Return the command line of redis-cli or redis-benchmark."""
        need(program)
        return [program, "-h", "127.0.0.1", "-p", str(self.port), *arguments]

    def example(self, language: str, index: int = 0) -> str:
        """Return an example from the manual's section on Redis, for this gateway."""
        page = (CHECKOUT / "docs/guides/gateway.md").read_text(encoding="utf-8")
        blocks = re.findall(rf"```{language}\n(.*?)```", page[page.index("\n## Redis\n") :], re.DOTALL)
        return blocks[index].replace("127.0.0.1:6379", f"127.0.0.1:{self.port}")


def need(program: str) -> None:
    if shutil.which(program) is None:
        pytest.skip(f"there is no {program}; install it")


def ioredis_command(gateway: RedisGateway) -> list[str]:
    return [*node_command(NODE_FOLDER, "ioredis"), str(gateway.port)]


@contextmanager
def running(command: list[str], **options) -> Iterator[subprocess.Popen]:
    with subprocess.Popen(command, **{"stdout": subprocess.PIPE, "text": True, **options}) as process:
        try:
            yield process
        finally:
            process.kill()


@contextmanager
def redis_gateway(addresses: list[str], *options: str, key: str = "") -> Iterator[RedisGateway]:
    """Run ``kvbus gateway`` on a free loopback port. Assert afterwards that it stops cleanly and never crashed."""
    command = [sys.executable, "-m", "kvbus", *(["--key", key] if key else []), "gateway", "--redis", "127.0.0.1:0"]
    with (
        tempfile.NamedTemporaryFile() as log,
        running([*command, "--connect", ",".join(addresses), *options], stderr=log) as process,
    ):
        line, path = process.stdout.readline(), Path(log.name)
        assert line.startswith("Listening on redis"), path.read_text(encoding="utf-8")
        yield RedisGateway(int(line.rpartition(":")[2]), process, path)
        process.terminate()
        assert process.wait(30) == 0
        assert not re.search("Traceback|crashed|never retrieved", text := path.read_text(encoding="utf-8")), text


@contextmanager
def express_server(gateway: RedisGateway) -> Iterator[int]:
    """Run the manual's Express server, and yield its port."""
    node_command(NODE_FOLDER, "ioredis")
    source = gateway.example("js").replace(
        '.listen(3000, "127.0.0.1")', '.listen(0, "127.0.0.1", function () { console.log(this.address().port); })'
    )
    with running(["node", "--input-type=module", "--eval", source], cwd=NODE_FOLDER) as process:
        yield int(process.stdout.readline())


class Visitor:
    """A browser with a session cookie. Each visit returns the number of views that the session has counted."""

    def __init__(self, port: int) -> None:
        self._port = port
        self._headers = {}

    def visit(self) -> int:
        with closing(HTTPConnection("127.0.0.1", self._port, timeout=30)) as connection:
            connection.request("GET", "/", headers=self._headers)
            response = connection.getresponse()
            body = response.read()
        assert response.status == 200, body
        if cookie := response.getheader("Set-Cookie"):
            self._headers = {"Cookie": cookie.partition(";")[0]}
        return int(body)
