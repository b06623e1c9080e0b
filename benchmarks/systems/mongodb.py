"""The MongoDB baseline: a replica set of three members on loopback."""

from importlib import import_module
from pathlib import Path
from urllib.parse import urlencode

from benchmarks.harness.processes import HOST, Children
from tests.live.ports import free_base_port

_MEMBERS = 3
_START_SECONDS = 60
_NAME = "benchmark"


def start_replica_set(children: Children, pem: Path | None = None) -> tuple[str, list[int]]:
    """Start the members, and return the URL for clients and the members' process ids.

    With that URL, a write waits until a majority has fsynced it, and the primary serves majority reads. With ``pem``,
    the members and the clients use TLS, and present that certificate.
    """
    first = free_base_port(1)
    ports = range(first, first + _MEMBERS)
    process_ids = [_start_member(children, port, pem) for port in ports]
    hosts = [f"{HOST}:{port}" for port in ports]
    tls = {"tls": "true", "tlsCAFile": pem, "tlsCertificateKeyFile": pem} if pem else {}
    options = urlencode({"serverSelectionTimeoutMS": _START_SECONDS * 1000, **tls})
    with import_module("pymongo").MongoClient(f"mongodb://{hosts[0]}/?directConnection=true&{options}") as client:
        members = [{"_id": number, "host": host} for number, host in enumerate(hosts)]
        client.admin.command("replSetInitiate", {"_id": _NAME, "members": members})
    guarantees = "w=majority&journal=true&readConcernLevel=majority"
    return f"mongodb://{','.join(hosts)}/?replicaSet={_NAME}&{guarantees}&{options}", process_ids


def _start_member(children: Children, port: int, pem: Path | None) -> int:
    name = f"mongod-{port}"
    (data := children.folder / f"{name}.data").mkdir()
    command = [
        "mongod", "--replSet", _NAME, "--bind_ip", HOST, "--nounixsocket", "--port", str(port),
        "--dbpath", str(data), "--wiredTigerCacheSizeGB", "0.25",
    ]  # fmt: skip
    if pem:
        command += ["--tlsMode", "requireTLS", "--tlsCertificateKeyFile", str(pem), "--tlsCAFile", str(pem)]
    process = children.spawn(name, command)
    children.wait_for_port(name, process, port, _START_SECONDS)
    return process.pid
