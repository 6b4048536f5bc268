"""Importing this keeps forked processes from repeating Numba's compilation.

The codecs that most tests use are compiled here. Any other kernel is compiled by the first process that needs it, while
the other ranks wait and then load it from Numba's cache.
"""

import fcntl
import zlib

from numba.core.compiler_lock import global_compiler_lock
from numba.core.dispatcher import Dispatcher

from trainingkit.codec import Codec

_compile = Dispatcher.compile


def _compile_in_turn(function: Dispatcher, signature: object) -> object:
    """Compile a Numba function under a file lock, so that other processes wait and then load it from the cache."""
    folder = function.stats.cache_path
    if folder is None:
        return _compile(function, signature)
    # Each kernel locks its own byte of the file. Unlike flock, such a lock is not inherited by a fork.
    with global_compiler_lock, open(f"{folder}/compile.lock", "ab") as lock:
        fcntl.lockf(lock, fcntl.LOCK_EX, 1, zlib.crc32(function.py_func.__qualname__.encode()))
        return _compile(function, signature)


Dispatcher.compile = _compile_in_turn
for name in ("all|int4(block=64)", "all|bf16"):
    Codec(name).warm()
