"""Who owns a node's files, and who may read them.

As in SQLite, the files that root creates in another user's directory go to that user, because one run with ``sudo``
would otherwise lock the user out.
"""

import os
from contextlib import suppress
from pathlib import Path
from stat import S_IMODE, S_IRWXG, S_IRWXO, S_ISDIR, S_ISGID, S_ISVTX

_FS_GROUP_BITS = S_ISGID | S_IRWXG
"""Kubernetes gives these bits to a volume with ``fsGroup``. Without them, it changes every file at the next mount."""


def make_private(folder: Path) -> None:
    """Deny other users access to ``folder``, and thus to the files that are already in it.

    A directory that this process may not change stays as it is, and so does one for all users, such as ``/tmp``.
    """
    mode = S_IMODE(folder.stat().st_mode)
    denied = S_IRWXO if mode & _FS_GROUP_BITS == _FS_GROUP_BITS else S_IRWXO | S_IRWXG
    if mode & denied and not mode & S_ISVTX:
        with suppress(OSError):
            folder.chmod(mode & ~denied)


def inherit_owner(path: Path) -> None:
    """If this process and ``path`` belong to root, give ``path`` to the owner of its directory."""
    if os.geteuid():
        return
    # Root may lack the right to do this, as on NFS, and can still use the file. A node may also have removed it.
    with suppress(OSError):
        parent, own = path.parent.stat(), path.lstat()
        # A second hard link could be any of root's files.
        if parent.st_uid and not own.st_uid and (own.st_nlink == 1 or S_ISDIR(own.st_mode)):
            os.lchown(path, parent.st_uid, parent.st_gid)


def inherit_owners(folder: Path) -> None:
    """Apply :func:`inherit_owner` to everything in ``folder``, from the top down."""
    for parent, folders, files in os.walk(folder) if os.geteuid() == 0 else ():
        folders[:] = [name for name in folders if name != "lost+found"]
        for name in (*folders, *files):
            inherit_owner(Path(parent, name))
