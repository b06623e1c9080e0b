"""The jobs of queues that a load writes after all other records.

A worker can finish a job as soon as it is stored, and a later record of the file would then overwrite the job's work.
A pipe cannot be read twice, so the jobs wait in a temporary file.
"""

from collections.abc import Generator, Iterator
from contextlib import contextmanager, suppress
from tempfile import SpooledTemporaryFile
from typing import IO

import cbor2

from kvbus.client.jobs.records import decode_record
from kvbus.core.typed.values import decode_value, encode_value
from kvbus.errors import ConfigError
from kvbus.transfer.key_digests import KeyDigests
from kvbus.transfer.records import Record, Version

_MEMORY_BYTES = 8 << 20
"""The jobs move from memory to a file when they exceed this size."""


class DeferredJobs:
    """The deferred records, in file order. ``first_line`` is the line of the first one, if there is any."""

    def __init__(self, file: IO[bytes]) -> None:
        self._file, self._count = file, 0
        self._keys = KeyDigests()
        self.first_line: int | None = None

    def defer(self, line: int, record: Record, keyspace: str) -> bool:
        """Take the record if it is a job or repeats the key of one, and return whether it was taken.

        Raises:
            ConfigError: The temporary file cannot be written.
        """
        value = record.versions[0].value
        if not ((isinstance(value, bytes) and decode_record(value)) or self._keys.has(keyspace, record.key)):
            return False
        versions = [(each if isinstance(each, bytes) else [encode_value(each)], ttl) for each, ttl in record.versions]
        try:
            # The record's ``dump_info`` is omitted, because the load has already counted it.
            self._file.write(cbor2.dumps((line, record.key, versions, record.keyspace, record.dumped_at_ms)))
            self._file.flush()
        except OSError as error:
            raise ConfigError(
                f"its jobs cannot wait in a temporary file ({error.strerror}); set TMPDIR to a directory with room for "
                "them, and load the file again"
            ) from error
        self._keys.add(keyspace, record.key)
        self._count += 1
        self.first_line = self.first_line or line
        return True

    def entries(self) -> Iterator[tuple[int, Record]]:
        self._file.seek(0)
        decoder = cbor2.CBORDecoder(self._file)
        for _ in range(self._count):
            line, key, stored, keyspace, dumped_at_ms = decoder.decode()
            versions = (Version(each if isinstance(each, bytes) else decode_value(*each), ttl) for each, ttl in stored)
            yield line, Record(key, (*versions,), keyspace, dumped_at_ms)


@contextmanager
def deferred_jobs() -> Generator[DeferredJobs]:
    with SpooledTemporaryFile(_MEMORY_BYTES) as file:
        try:
            yield DeferredJobs(file)
        finally:
            # Closing repeats a failed write, whose error must not replace the one that was raised for it.
            with suppress(OSError):
                file.close()
