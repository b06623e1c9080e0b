"""Creation of several files and directories at once, so that a failure leaves none of them behind."""

from collections.abc import Generator, Iterable
from contextlib import contextmanager, suppress
from pathlib import Path
from tempfile import TemporaryDirectory

from kvbus.errors import ConfigError
from kvbus.system.folders import make_folder, rename_durably, sync_tree
from kvbus.system.paths import exists, is_dir


def check_absent(folder: Path, names: Iterable[str]) -> None:
    """Raise ``ConfigError`` if ``folder`` contains one of the ``names``."""
    for name in names:
        if exists(folder / name):
            raise ConfigError(f"{folder / name} already exists; move it, or choose another --dir")


@contextmanager
def staging(folder: Path) -> Generator[Path]:
    """Yield an empty directory, whose contents move durably into ``folder`` if the block succeeds.

    A subdirectory that exists in both is merged.
    """
    is_new = not exists(folder)
    make_folder(folder, 0o700)
    try:
        with TemporaryDirectory(dir=folder, prefix=".new-") as staged:
            yield Path(staged)
            sync_tree(Path(staged))
            for path in sorted(Path(staged).iterdir()):
                is_merged = is_dir(path) and is_dir(folder / path.name)
                for each in sorted(path.iterdir()) if is_merged else [path]:
                    rename_durably(each, folder / each.relative_to(staged))
    except BaseException:
        if is_new:
            with suppress(OSError):
                folder.rmdir()
        raise
