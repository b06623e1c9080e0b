"""The command that a message suggests when a keyspace lacks an index."""

from kvbus.system.shell_quoting import shell_word


def add_command(keyspace: str, definition: str) -> str:
    return f"kvbus index add --ks {shell_word(keyspace)} {shell_word(definition)}"
