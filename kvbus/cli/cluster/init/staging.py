"""Creation of several files and directories at once, so that a failure leaves none of them behind."""

from __future__ import annotations

from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from kvbus.errors import ConfigError


def check_absent(folder: Path, names: Iterable[str]) -> None:
    """Check that ``folder`` contains none of the ``names``.

    Raises:
        ConfigError: One of them exists.
    """
    for name in names:
        if (folder / name).exists():
            raise ConfigError(f"{folder / name} already exists; move it, or choose another --dir")


@contextmanager
def staging(folder: Path) -> Generator[Path]:
    """Yield an empty directory, whose contents move into ``folder`` if the block succeeds.

    A subdirectory that exists in both is merged.
    """
    is_new = not folder.exists()
    folder.mkdir(mode=0o700, parents=True, exist_ok=True)
    try:
        with TemporaryDirectory(dir=folder, prefix=".new-") as staged:
            yield Path(staged)
            for path in sorted(Path(staged).iterdir()):
                is_merged = path.is_dir() and (folder / path.name).is_dir()
                for each in sorted(path.iterdir()) if is_merged else [path]:
                    each.replace(folder / each.relative_to(staged))
    except BaseException:
        if is_new:
            with suppress(OSError):
                folder.rmdir()
        raise
