"""Run a host's program as a user other than root, to show that it needs no privileges.

Python and a test's files are often below a folder that only root may enter, such as /root. In the program's private
mount namespace, such a folder is replaced by one that contains only what the program was given. The machine's
permissions do not change.
"""

from __future__ import annotations

import os
import pwd
import stat
from collections.abc import Iterable
from pathlib import Path

from trainingkit.core.errors import ConfigError
from trainingkit_lab.netlab import linux


def find_user(name: str) -> pwd.struct_passwd:
    """Return a user's account. Raise ConfigError if it does not exist, or if this process cannot switch to it."""
    try:
        account = pwd.getpwnam(name)
    except KeyError:
        raise ConfigError(
            "There is no such user.",
            field="user",
            found=repr(name),
            next_step="Choose an existing one, such as nobody.",
        ) from None
    if os.geteuid() != 0:
        raise ConfigError(
            "Only root can run a lab's program as another user.",
            field="user",
            found=repr(name),
            next_step="Create the lab as root, or leave out the user.",
        )
    return account


def change_owner(root: Path, account: pwd.struct_passwd) -> None:
    """Give a folder and its contents to a user, except for files that have hard links elsewhere."""
    for folder, _, names in os.walk(root):
        for path in (Path(folder), *(Path(folder, name) for name in names)):
            try:
                status = path.lstat()
                if stat.S_ISDIR(status.st_mode) or status.st_nlink == 1:
                    os.lchown(path, account.pw_uid, account.pw_gid)
            except FileNotFoundError:  # A running program has removed it.
                continue


def switch_user(uid: int, gid: int, visible: Iterable[str]) -> None:
    """Make the `visible` folders reachable, and drop all privileges. This process needs its own mount namespace."""
    cwd = Path.cwd()
    # A folder may be named by a link in a closed folder, as pyenv's installations are.
    paths = {path for name in visible for path in (Path(name), Path(name).resolve())}
    handles = {path: os.open(path, os.O_PATH) for path in sorted(paths)}
    umask = os.umask(0o022)
    for path, handle in handles.items():
        closed = [parent for parent in path.parents if parent.exists() and not _may_enter(parent, uid)]
        if closed:
            linux.mount("tmpfs", str(closed[-1]), "tmpfs")
            closed[-1].chmod(0o755)
        if not path.exists():
            path.mkdir(parents=True)
            linux.mount(f"/proc/self/fd/{handle}", str(path), flags=linux.MS_BIND | linux.MS_REC)
        os.close(handle)
    os.umask(umask)
    if cwd.exists():
        os.chdir(cwd)  # The old working folder may refer to a mount that is now hidden.
    os.setgroups([])
    os.setgid(gid)
    os.setuid(uid)


def _may_enter(folder: Path, uid: int) -> bool:
    status = folder.stat()
    return bool(status.st_mode & (stat.S_IXUSR if status.st_uid == uid else stat.S_IXOTH))
