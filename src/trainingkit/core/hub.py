"""Resolve a local folder or a Hugging Face Hub name to files on this machine.

`huggingface_hub` does the downloading, caching and authentication, so `HF_HOME`, `HF_TOKEN`, `HF_ENDPOINT` and
`HF_HUB_OFFLINE` apply. This module selects the files, falls back to the cache quickly, and explains failures.
"""

from __future__ import annotations

import contextlib
import errno
import glob
import hashlib
import json
import re
import sys
from collections import Counter
from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace
from fnmatch import fnmatchcase
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from trainingkit.core.background import in_background
from trainingkit.core.errors import ConfigError
from trainingkit.core.files import user_path, write_atomic
from trainingkit.core.logging import shows_details
from trainingkit.core.url_files import cached_copy
from trainingkit.core.urls import is_url

_VIDEO_PROCESSOR = "video_preprocessor_config.json"
PREPROCESSING_FILES = (
    "tokenizer*",
    "special_tokens_map.json",
    "added_tokens.json",
    "vocab.*",
    "merges.txt",
    "bpe.codes",
    "*.model",
    "*.spm",
    "*.tiktoken",
    "chat_template.*",
    "additional_chat_templates/*.jinja",
    "preprocessor_config.json",
    "processor_config.json",
    _VIDEO_PROCESSOR,
)
"""Patterns for the tokenizer, chat templates and image processor of a transformers model."""
METADATA_FILES = ("config.json", "generation_config.json", *PREPROCESSING_FILES)
"""Patterns for everything that transformers needs except the weights."""
WEIGHT_FILES = ("model.safetensors*", "model-*.safetensors")
"""Patterns for safetensors weights. `resolve` adds the shards that an index names, but never pickles or code."""
ENTRY_FILES = ("model.safetensors", "model.safetensors.index.json")
"""The only weight file, or the index of the shards. Every host needs whichever of them exists."""

CACHED_TIMEOUT_S = 4.0
"""How long to wait for the Hub when the cache can be used instead."""
TIMEOUT_S = 20.0
"""How long to wait for the Hub's first answer when nothing is cached."""

_NAME = re.compile(r"[A-Za-z0-9][\w.-]{0,95}(/[A-Za-z0-9][\w.-]{0,95})?", re.ASCII)
_DISK_ERRORS = (errno.ENOSPC, errno.EDQUOT, errno.EACCES, errno.EROFS, errno.ENOTDIR)
_COMMIT = re.compile(r"[0-9a-f]{40}")
_UNCHECKED: set[Path] = set()
"""Cached folders for which the Hub did not answer. This process does not wait for it again."""
_REPORTED: set[Path] = set()
"""Those of them that the user has been told about."""


class HubUnreachable(ConfigError):
    """A download from the Hub has failed, and may succeed later."""


class HubRateLimited(HubUnreachable):
    """The Hub refuses further requests for a while."""


@dataclass(frozen=True)
class ResolvedSource:
    """The location of a model, tokenizer or dataset on this machine.

    Attributes:
        path: The local path, or the repository's folder in the Hub cache.
        commit: The Hub commit that the files belong to. None for a local path.
    """

    path: Path
    commit: str | None = None


@dataclass(frozen=True, order=True)
class HubFile:
    """A weight file of a Hub model, which may not have been downloaded to its cache `folder` yet.

    Its methods raise ConfigError if they need the Hub and cannot reach it. `size` is 0 if it is unknown.
    """

    repository: str
    folder: Path
    name: str
    size: int

    @property
    def path(self) -> Path:
        """Where the file is once it has been downloaded."""
        return self.folder / self.name

    def download(self) -> Path:
        """Download the file unless it is cached, and return its path."""
        from huggingface_hub import hf_hub_download

        try:
            if not self.path.is_file():
                hf_hub_download(self.repository, self.name, revision=self.folder.name)
        except Exception as error:
            raise self._explain(error) from error
        return self.path

    def read(self, start: int, count: int) -> bytes:
        """Return a few bytes of the file. It is downloaded only if the server does not support range requests."""
        if self.path.is_file():
            return self._read_downloaded(start, count)
        return self.cached(f"{start} {count}", lambda: self._request_range(start, count))

    def cached(self, key: str, compute: Callable[[], bytes]) -> bytes:
        """Return `compute()`, cached on disk in the Hub cache under this file's name and `key`."""
        digest = hashlib.sha256(f"{self.folder.name} {self.name} {key}".encode()).hexdigest()
        path = self.folder.parents[1] / "excerpts" / digest
        with contextlib.suppress(OSError):
            return path.read_bytes()
        content = compute()
        with contextlib.suppress(OSError):
            path.parent.mkdir(exist_ok=True)
            write_atomic(path, content)
        return content

    def _request_range(self, start: int, count: int) -> bytes:
        from huggingface_hub import hf_hub_url, utils

        http: Any = utils
        url = hf_hub_url(self.repository, self.name, revision=self.folder.name)
        wanted = {"Range": f"bytes={start}-{start + count - 1}", "Accept-Encoding": "identity"}
        # Before version 1, huggingface_hub uses requests instead of httpx.
        stream = getattr(http, "http_stream_backoff", None) or partial(http.http_backoff, stream=True)
        content = b""
        try:
            headers = http.build_hf_headers(headers=wanted)
            with stream("GET", url, headers=headers, timeout=TIMEOUT_S) as response:
                http.hf_raise_for_status(response)
                if response.status_code == 206:
                    content = response.read() if hasattr(response, "read") else response.content
        except Exception as error:
            raise self._explain(error) from error
        return content if len(content) == count else self._read_downloaded(start, count)

    def _read_downloaded(self, start: int, count: int) -> bytes:
        with self.download().open("rb") as file:
            file.seek(start)
            return file.read(count)

    def _explain(self, error: Exception) -> ConfigError:
        from huggingface_hub import constants

        general = _Request(self.repository, None, [], "model", "model.path").explain(error)
        if not (type(general) is HubUnreachable or constants.HF_HUB_OFFLINE):
            return general
        if constants.HF_HUB_OFFLINE:
            kind, cause, remedy = ConfigError, "HF_HUB_OFFLINE forbids downloads", "Unset HF_HUB_OFFLINE"
        else:
            kind, cause, remedy = HubUnreachable, "it could not be downloaded", "Check the network and try again"
        return kind(
            f"This host lacks a weight file of the pretrained model, and {cause}.",
            field="model.path",
            found=f"no {self.name} of {self.repository if constants.HF_HUB_OFFLINE else general.found}",
            next_step=f"{remedy}, or copy the missing files from another machine into {self.folder}.",
        )


def is_hub_name(name: str | Path, revision: str | None = None) -> bool:
    """Return whether `name` refers to the Hub. An existing local path takes precedence unless a revision is given."""
    return bool(_NAME.fullmatch(str(name))) and (revision is not None or not user_path(name).exists())


def is_commit(revision: str | None) -> bool:
    """Return whether `revision` is a full commit hash rather than a branch or tag."""
    return revision is not None and bool(_COMMIT.fullmatch(revision))


def resolve(
    name: str | Path,
    *,
    field: str,
    revision: str | None = None,
    files: Sequence[str] = METADATA_FILES,
    repo_type: str = "model",
) -> ResolvedSource:
    """Return the local files for a path or Hub name, downloading those that are not cached.

    A local path is returned unchecked. A fully cached commit needs no network. A branch or tag is looked up on the Hub,
    or in the cache if the Hub does not answer.

    Args:
        name: A local path, the URL of a model's folder or file, or `OWNER/NAME`.
        field: The setting or option to name in errors.
        revision: A branch, tag or commit. Defaults to the main branch.
        files: Glob patterns of the files to download.
        repo_type: "model" or "dataset".

    Raises:
        ConfigError: If the files are not cached and the repository is unknown, gated or unreachable.
    """
    if is_url(name) and repo_type == "model":
        return ResolvedSource(cached_copy(name, files, field=field))
    if not is_hub_name(name, revision):
        return ResolvedSource(user_path(name))
    request = _Request(str(name), revision, list(files), repo_type, field)
    cached = request.cached()
    complete = cached if cached is not None and request.is_complete(cached) else None
    if cached is not None and is_commit(revision) and (complete is not None or cached in _UNCHECKED):
        return ResolvedSource(cached, revision)
    try:
        commit = request.remote_commit(TIMEOUT_S if cached is None else CACHED_TIMEOUT_S)
        folder = complete if complete is not None and complete.name == commit else request.download()
        if shards := request.missing_shards(folder):
            replace(request, revision=folder.name, files=[glob.escape(shard) for shard in shards]).download()
    except Exception as error:  # The HTTP library and its exception types differ between huggingface_hub versions.
        if cached is None:
            raise request.explain(error) from error
        if not is_commit(revision) and cached not in _REPORTED:
            _REPORTED.add(cached)
            sys.stderr.write(f"Note: Could not check the Hub for {name}; using cached commit {cached.name[:12]}.\n")
        _UNCHECKED.add(cached)
        folder = cached
    return ResolvedSource(folder, folder.name)


def missing_weight_bytes(name: str | Path, folder: Path) -> int:
    """Return the bytes of weights that remain to be downloaded into a cached model's `folder`.

    The sizes come from the listing that was cached with config.json, so this needs no network. Without one it is 0.
    """
    listing = _cached_listing(name, folder)
    blobs = list((folder.parents[1] / "blobs").glob("*"))
    # Another commit may have brought the same file, which is recognized by its size.
    cached = Counter(blob.stat().st_size for blob in blobs if not blob.suffix)
    weights = [file for file in listing if any(fnmatchcase(file.path, pattern) for pattern in WEIGHT_FILES)]
    present = Counter(file.size for file in weights if (folder / file.path).is_file())
    return sum((Counter(file.size for file in weights) - (cached | present)).elements())


def absent_shards(name: str | Path, folder: Path) -> list[HubFile]:
    """Return the weight shards of a cached model that have not been downloaded yet."""
    sizes = {file.path: file.size for file in _cached_listing(name, folder)}
    shards = _Request(str(name), folder.name, list(WEIGHT_FILES), "model", "model.path").missing_shards(folder)
    return [HubFile(str(name), folder, shard, sizes.get(shard, 0)) for shard in shards if shard in sizes or not sizes]


def weight_file_ids(name: str | Path, folder: Path) -> dict[str, str]:
    """Return the Hub's content hash of each weight file of a cached commit, whether it is downloaded or not."""
    listing = _cached_listing(name, folder)
    return {file.path: file.blob_id for file in listing if fnmatchcase(file.path, "model*.safetensors")}


def cached_bytes(folder: Path) -> int:
    """Return the size of the cached repository that `folder` belongs to, including unfinished downloads."""
    total = 0
    for blob in (folder.parents[1] / "blobs").glob("*"):
        with contextlib.suppress(OSError):  # A finished download is renamed.
            total += blob.stat().st_size
    return total


class _ListedFile(NamedTuple):
    path: str
    size: int
    blob_id: str


def _cached_listing(name: str | Path, folder: Path, repo_type: str = "model") -> list[Any]:
    """Return the files of a cached commit, whether they are downloaded or not, or none if they are unknown."""
    import huggingface_hub
    from huggingface_hub import errors

    if _hub_caches_listings():
        with contextlib.suppress(errors.CachedRepoTreeNotFoundError):
            return list(huggingface_hub.get_cached_repo_tree(str(name), repo_type=repo_type, revision=folder.name))
    try:
        return [_ListedFile(*each) for each in json.loads(_listing_path(folder).read_bytes())]
    except OSError, ValueError, TypeError:
        return []


def _hub_caches_listings() -> bool:
    import huggingface_hub

    return hasattr(huggingface_hub, "get_cached_repo_tree")


def _listing_path(folder: Path) -> Path:
    """Return where a commit's listing is kept if `huggingface_hub` is too old to cache it."""
    return folder.parents[1] / "listings" / f"{folder.name}.json"


def matching_files(folder: Path, patterns: Sequence[str]) -> list[Path]:
    """Return the files in `folder` that match any of the glob patterns."""
    return sorted({path for pattern in patterns for path in folder.glob(pattern) if path.is_file()})


@dataclass(frozen=True)
class _Request:
    """A set of files in one revision of a Hub repository."""

    name: str
    revision: str | None
    files: list[str]
    repo_type: str
    field: str

    def cached(self) -> Path | None:
        """Return the cached folder if it can be used without the Hub, although it may lack optional files."""
        required = replace(self, files=[pattern for pattern in self.files if pattern != _VIDEO_PROCESSOR])
        try:
            folder = required.download(local_files_only=True)
        except OSError, ValueError:
            return None
        files = matching_files(folder, [f"**/{pattern}" for pattern in self.files])
        lacks_weights = WEIGHT_FILES[0] in self.files and not matching_files(folder, WEIGHT_FILES[:1])
        return folder if files and not lacks_weights and not self.missing_shards(folder) else None

    def is_complete(self, folder: Path) -> bool:
        """Return whether a `cached` folder is known to be complete. Other programs may cache only some files."""
        listing = _cached_listing(self.name, folder, self.repo_type)
        if not listing:
            return set(self.files) <= set(WEIGHT_FILES)  # The index lists these.
        wanted = (file.path for file in listing if any(fnmatchcase(file.path, pattern) for pattern in self.files))
        return all((folder / path).is_file() for path in wanted)

    def missing_shards(self, folder: Path) -> list[str]:
        """Return the requested weight files that the index names and the folder lacks."""
        if WEIGHT_FILES[0] not in self.files:
            return []
        try:
            names = set(json.loads((folder / "model.safetensors.index.json").read_bytes())["weight_map"].values())
            return sorted(name for name in names if name.endswith(".safetensors") and not (folder / name).is_file())
        except OSError, ValueError, KeyError, TypeError, AttributeError:  # Loading reports a damaged index.
            return []

    def download(self, *, local_files_only: bool = False) -> Path:
        from huggingface_hub import snapshot_download
        from huggingface_hub.utils.tqdm import tqdm

        open_bars = contextlib.ExitStack()

        class TerminalBar(tqdm):
            def __init__(self, *args: Any, **kwargs: Any) -> None:
                # `disable=None` hides the bar in a log.
                super().__init__(*args, **{"disable": None} | kwargs | {"leave": shows_details()})
                open_bars.callback(self.close)  # The library leaves some open, and later lines would overlap them.

        with open_bars:
            folder = snapshot_download(
                self.name,
                repo_type=self.repo_type,
                revision=self.revision,
                allow_patterns=self.files,
                local_files_only=local_files_only,
                tqdm_class=TerminalBar,
            )
        if not (local_files_only or _hub_caches_listings()):
            self._cache_listing(Path(folder))
        return Path(folder)

    def _cache_listing(self, folder: Path) -> None:
        from huggingface_hub import HfApi

        if _cached_listing(self.name, folder, self.repo_type):
            return
        tree: Any = HfApi().list_repo_tree(self.name, recursive=True, revision=folder.name, repo_type=self.repo_type)
        path = _listing_path(folder)
        with contextlib.suppress(OSError):  # Without a listing, the next run asks the Hub again.
            files = [_ListedFile(each.path, each.size, each.blob_id) for each in tree if hasattr(each, "blob_id")]
            path.parent.mkdir(exist_ok=True)
            write_atomic(path, json.dumps(files).encode())

    def remote_commit(self, timeout_s: float) -> str | None:
        """Fetch the commit hash from the Hub, without retries. A thread enforces the timeout, which DNS ignores."""
        from huggingface_hub import HfApi

        def ask() -> str | None:
            return HfApi().repo_info(self.name, repo_type=self.repo_type, revision=self.revision, timeout=timeout_s).sha

        return in_background(ask, name="hub-lookup").result(timeout_s)

    def explain(self, error: Exception) -> ConfigError:
        from huggingface_hub import errors

        kind, found = self.repo_type, self.name + (f" at revision {self.revision}" if self.revision else "")
        response = _find_response(error)
        status, headers = (None, {}) if response is None else (response.status_code, response.headers)
        login, error_type = "run `hf auth login` or set HF_TOKEN on every machine", ConfigError
        if isinstance(error, errors.GatedRepoError):
            problem = f"This {kind} is gated, and this machine has no access to it."
            next_step = f"Accept its terms on its Hub page, then {login}."
        elif isinstance(error, errors.RevisionNotFoundError):
            problem = f"This {kind} has no such revision on the Hub."
            next_step = "Use an existing branch, tag or commit, or omit the revision."
        elif status == 403:
            problem = f"The Hub denies this machine access to this {kind}."
            found += f" (403: {headers.get('X-Error-Message', 'Forbidden')})"
            next_step = (
                "In the Hub's settings, allow your token to read this repository; a fine-grained token needs a "
                f"separate permission for gated ones. To use another token, {login}."
            )
        elif status == 429:
            problem, error_type = "The Hub is limiting this machine's requests.", HubRateLimited
            wait = re.search(r"(?:^|;\s*t=)(\d+)", headers.get("Retry-After") or headers.get("RateLimit", ""))
            next_step = f"Try again in {f'{wait[1]} s' if wait else 'five minutes'}. For a higher limit, {login}."
        elif isinstance(error, errors.HFValidationError) or status in (401, 404):
            problem = f"There is no local path and no accessible Hub {kind} with this name."
            next_step = f"Check the spelling. For a private {kind}, {login}."
        elif isinstance(error, errors.OfflineModeIsEnabled):
            problem = f"This is neither a local path nor a cached Hub {kind}, and HF_HUB_OFFLINE forbids downloads."
            next_step = "Check the spelling, or unset HF_HUB_OFFLINE."
        else:
            problem = f"This is neither a local path nor a cached Hub {kind}, and it could not be downloaded."
            found += f" ({(str(error).strip() or 'the Hub did not answer').splitlines()[0]})"
            next_step = "Check the spelling, network and disk space, or copy the Hub cache from another machine."
            if getattr(error, "errno", None) not in _DISK_ERRORS:
                error_type = HubUnreachable
        expected = f"a local path, or the OWNER/NAME of a {kind} on the Hugging Face Hub"
        return error_type(problem, field=self.field, found=found, expected=expected, next_step=next_step)


def _find_response(error: BaseException | None) -> Any:
    """Return the HTTP response behind an error, if any. `huggingface_hub` wraps some as a missing cache entry."""
    while error is not None and getattr(error, "response", None) is None:
        error = error.__cause__
    return getattr(error, "response", None)
