"""Write and read small folders, and plant a made-up token in them."""

import contextlib
import resource

TOKEN = "hf_" + "planted" * 5
PLANTED = {
    ".env": f"HF_TOKEN={TOKEN}\n",
    "tools/.env": f"HF_TOKEN={TOKEN}\n",
    "tools/upload.py": f"login({TOKEN!r})",
    "tools/harmless.py": "",
}


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)


def read(folder):
    return {str(path.relative_to(folder)): path.read_text() for path in folder.rglob("*") if path.is_file()}


def find_token(folder):
    """Return the names of all files below a folder that hold the token."""
    return [path.name for path in folder.rglob("*") if path.is_file() and TOKEN.encode() in path.read_bytes()]


@contextlib.contextmanager
def limited_file_size(n_bytes):
    """Make this process's writes fail beyond `n_bytes` of a file, as on a disk that fills up."""
    before = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (n_bytes, before[1]))
    try:
        yield
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, before)
