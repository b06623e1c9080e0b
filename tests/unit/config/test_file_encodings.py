"""Configuration and credentials files in an encoding that kvbus cannot detect."""

import pytest

from kvbus.config import schema
from kvbus.errors import ConfigError
from kvbus.security import key_files


@pytest.mark.parametrize("read", [schema.read_toml, key_files.read_table])
def test_file_in_another_encoding_is_refused_with_the_fix(tmp_path, read):
    path = tmp_path / "settings.toml"
    path.write_text("# Größe\n", encoding="windows-1252")
    with pytest.raises(ConfigError) as caught:
        read(path)
    assert str(caught.value) == f"{path} cannot be read: byte 4 is not valid UTF-8; save the file as UTF-8"
