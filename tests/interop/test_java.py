"""The Java client, whose Jackson writes maps of indefinite length."""

import subprocess

import pytest

from kvbus import Client
from tests.interop.toolchains import java_command


@pytest.fixture(scope="module")
def java_program(tmp_path_factory):
    return java_command(tmp_path_factory.mktemp("java_client"))


@pytest.fixture
def java(java_program, cluster):
    """Yield a function that runs one command in a Java client, which starts at n1."""
    command = [*java_program, *(cluster.node(name).client for name in ("n1", "n2", "n3"))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as process:

        def run(line):
            print(line, file=process.stdin, flush=True)
            return process.stdout.readline().strip()

        yield run
    assert process.returncode == 0


def test_java_client_puts_and_gets(java):
    assert java("get java-cart") == "[]"
    assert java("put java-cart beer") == "ok"
    assert java("get java-cart") == "[beer]"
    assert java(f"put java-cart {'x' * 10_240}") == "ok"
    assert java(f"put java-cart {'x' * 10_241}").startswith("error: a value may have 10240 bytes")


def test_java_client_resolves_siblings(java, cluster):
    with Client(cluster.node("n2").client) as python:
        for item in ("beer", "crisps"):
            python.put("java-siblings", item, ctx=b"", cl="all")
        assert java("get java-siblings") == "[beer, crisps]"
        assert java("resolve java-siblings") == "ok"
        assert python.get("java-siblings").values == [b"beer+crisps"]


def test_java_client_fails_over_and_repeats_only_reads(java, cluster):
    assert java("put java-failover beer") == "ok"
    try:
        cluster.kill("n1")
        assert java("get java-failover") == "[beer]"
        assert java("put java-failover crisps") == "ok"
        cluster.start("n1")
        cluster.kill("n2")
        assert java("put java-failover wine") == "error: the outcome is unknown: no reply"
        assert java("get java-failover") == "[crisps]"
    finally:
        cluster.restore()
