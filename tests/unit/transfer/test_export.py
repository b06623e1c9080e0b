"""The output file of ``kvbus dump``."""

import bz2
import gzip
import lzma
import os
from compression import zstd
from pathlib import Path

import pytest

from kvbus.transfer.export import open_output, output_format


def test_new_dump_is_private(tmp_path):
    umask = os.umask(0)
    try:
        with open_output(file := tmp_path / "dump.jsonl") as target:
            target.write(b"secret")
    finally:
        os.umask(umask)
    assert file.stat().st_mode & 0o777 == 0o600


@pytest.mark.parametrize(("suffix", "module"), [("gz", gzip), ("GZ", gzip), ("bz2", bz2), ("xz", lzma), ("zst", zstd)])
def test_suffix_selects_the_compression(tmp_path, suffix, module):
    head, _ = output_format(file := tmp_path / f"dump.csv.{suffix}", False, False, False)
    with open_output(file) as target:
        target.write(head)
    assert module.decompress(file.read_bytes()).decode("utf-8-sig").startswith("key,value,")


def test_open_descriptor_is_appended_to(tmp_path):
    (file := tmp_path / "all.jsonl").write_bytes(b"earlier")
    with file.open("ab") as appended:
        (link := tmp_path / "stdout").symlink_to(descriptor := Path(f"/dev/fd/{appended.fileno()}"))
        for path in (descriptor, link):
            with open_output(path) as target:
                target.write(b" dump")
    assert file.read_bytes() == b"earlier dump dump"
