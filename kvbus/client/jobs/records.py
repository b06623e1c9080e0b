"""The keys and the stored form of jobs. Source: docs/reference/queues.md, "Stored form"."""

import json
import re
from collections.abc import Iterable
from typing import NamedTuple

from kvbus.client.collection.keys import Part, decode_part, encode_part
from kvbus.core.indexes.definition import Definition, Field, Level
from kvbus.core.placement.tags import prefix_tag

HEADER_BYTES = 512
"""The room that a job's other fields may need beside its payload."""
_ERROR_BYTES = 400
_RECORD = re.compile(
    rb'\{"due_ms":(\d{1,20}|null),"attempts":(\d{1,20}),"claim":"([0-9a-f]*)","error":(null|"(?:[^"\\]|\\.)*+"),'
    rb'"value":(.*)\}',
    re.DOTALL,
)
_NO_TAG = "#"
"""The start of the hash tag of a job that was given none. No part of a collection's key starts like this."""
_OWN_TAG_DIGITS = 4


class Record(NamedTuple):
    """A stored job.

    Attributes:
        payload: The JSON of the job's value. Workers copy it unchanged, so an older one erases no field.
        due_ms: The cluster time from which a worker may claim the job, or None if the job has been set aside.
        attempts: The number of claims so far.
        claim: The random name of the latest claim, which is empty if its worker has given the job back.
        error: The JSON of the reason why the last attempt has failed.
    """

    payload: bytes
    due_ms: int | None
    attempts: int = 0
    claim: bytes = b""
    error: bytes = b"null"

    def encode(self) -> bytes:
        due = b"null" if self.due_ms is None else b"%d" % self.due_ms
        fields = due, self.attempts, self.claim, self.error, self.payload
        return b'{"due_ms":%b,"attempts":%d,"claim":"%b","error":%b,"value":%b}' % fields


class Row(NamedTuple):
    """A job at one of its revisions."""

    key: bytes
    rev: int
    record: Record


def decode_record(stored: bytes) -> Record | None:
    """Return None if no queue has written the value."""
    if (match := _RECORD.fullmatch(stored)) is None:
        return None
    due, attempts, claim, error, payload = match.groups()
    return Record(payload, None if due == b"null" else int(due), int(attempts), claim, error)


def encode_error(text: str) -> bytes:
    """Return the JSON of as much of ``text`` as a record has room for."""
    text = text[:_ERROR_BYTES]
    while len(encoded := json.dumps(text).encode()) > _ERROR_BYTES:
        text = text[: len(text) * 7 // 8]
    return encoded


def due_index(prefix: str) -> Definition:
    """Return the index of a queue. Its brace keeps the jobs of ``mail/urgent/`` out of the queue ``mail/``."""
    return Definition(prefix + "{", [Field("number", (Level(("due_ms",)),))])


def stored_tag(tag: Part | None) -> str | None:
    return None if tag is None else encode_part(tag)


def tag_among(keys: Iterable[bytes]) -> str | None:
    """Return the hash tag of the first key that has one."""
    tag = next(filter(None, (prefix_tag("tags", key) for key in keys)), None)
    return None if tag is None else tag.decode(errors="surrogateescape")


def tagged_id(name: str, tag: str | None) -> str:
    """Return the id of a job whose tag is given. None means that the job's transaction has no tag yet."""
    return f"{name}@{tag or ''}"


def job_key(prefix: str, job_id: str, transaction_tag: str | None = None) -> bytes:
    """Return the key of a job. ``transaction_tag`` counts only if the id was made before the tag was known."""
    name, is_tagged, tag = job_id.partition("@")
    # The nodes remember the id of a transaction for each tag, so a transaction must not get a random tag.
    tag = (tag or transaction_tag or _NO_TAG) if is_tagged else _NO_TAG + name[:_OWN_TAG_DIGITS]
    return f"{prefix}{{{tag}}}{job_id}".encode(errors="surrogateescape")


def id_in(key: bytes) -> str:
    return key.partition(b"{")[2].partition(b"}")[2].decode(errors="surrogateescape")


def tag_in(key: bytes) -> Part | None:
    if (text := tag_among([key])) is None or text.startswith(_NO_TAG):
        return None
    try:
        return decode_part(text.encode())
    except ValueError:
        # The tag comes from a transaction whose keys belong to no collection.
        return text
