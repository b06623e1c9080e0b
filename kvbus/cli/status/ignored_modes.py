"""The warning about a mode in a configuration file that a switch of the keyspace overrides."""

from collections.abc import Iterator, Mapping


def ignored_mode_warnings(modes: Mapping[str, str], in_files: Mapping[str, Mapping[str, str]]) -> Iterator[str]:
    """Warn about each switched keyspace whose mode differs from the one in some nodes' files.

    Args:
        modes: The mode in effect, by keyspace.
        in_files: The mode in the file, by node and keyspace.
    """
    nodes: dict[tuple[str, str], list[str]] = {}
    for node, file_modes in in_files.items():
        for name, in_file in file_modes.items():
            if modes.get(name, in_file) != in_file:
                nodes.setdefault((name, in_file), []).append(node)
    for (name, in_file), names in nodes.items():
        mode = modes[name]
        yield (
            f'keyspace {name} has mode {mode}, and mode = "{in_file}" in the file of {", ".join(names)} is ignored, '
            f"because the keyspace was switched; to switch it to {in_file}, run kvbus keyspace apply FILE, or else "
            f'write mode = "{mode}" for the next start'
        )
