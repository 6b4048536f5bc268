"""The gate that every file passes before it leaves this host. It keeps credentials behind.

A credential is recognized by its file's name, by its format, or because it equals one of this host's secret variables.
A file that holds one is withheld. A pickled checkpoint is sent with the credential masked instead, because scripts
often store their arguments beside the weights that the other hosts need.
"""

from __future__ import annotations

import contextlib
import functools
import os
import re
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from dotenv.parser import parse_stream

from trainingkit.core.errors import ConfigError
from trainingkit.core.files import short_path
from trainingkit.core.logging import print_line

SEARCHED_BYTES = 4 << 20
"""How much of each end of a file is searched. Checkpoints keep everything but their tensors there."""
MASK = b"*"
TRAINER_ARGUMENTS = "training_args.bin"
"""The pickled `TrainingArguments`, with `hub_token`. The Trainer never reads them back, so they need no notice."""

_HUB_TOKEN = ("a Hugging Face token", rb"hf_(?![xX]{30})[A-Za-z0-9]{30,}")
_OTHER_FORMATS = (
    ("a GitHub token", rb"gh[opsu]_[A-Za-z0-9]{36}"),
    ("a GitHub token", rb"github_pat_\w{60,}"),
    ("a Weights & Biases key", rb"wandb_v1_\w{40,}"),
    ("an API key", rb"sk-(?:proj|ant)-[\w-]{40,}"),
    ("an API key", rb"sk-(?<![\w-]sk-)(?![xX]{20})[A-Za-z0-9]{32,}"),
    ("an AWS key", rb"AKIA(?<![\w+/]AKIA)(?!\w{9}EXAMPLE)[A-Z0-9]{16}\b"),
    ("a Google key", rb"AIza(?<![\w+/-]AIza)[\w-]{35}(?![\w+/-])"),
    ("a Google client secret", rb"GOCSPX-[\w-]{20,}"),
    ("a GitLab token", rb"glpat-(?![xX]{20})[\w-]{20,}"),
    ("a Slack token", rb"xox[abp]-\d{6,}-[\w-]{10,}"),
    ("a private key", rb"PRIVATE KEY-----(?:\s|\\n)+[A-Za-z0-9+/]{40}[A-Za-z0-9+/=\s\\]*"),
    ("an invitation", rb"tk1://[\w.:,@/#?&=+%\[\]-]{30,}"),
)
_SETTINGS_FORMATS = (
    (
        "a password in a URL",
        rb"(?i)://[\w.%+-]{0,64}:(?![^@\s]{0,20}(?:pass(?:word)?|secret|token|pwd|xxx)@)[^\s:@/{}<>$*'\"]{6,128}@"
        rb"(?!localhost|127\.)\w",
    ),
    (
        "a key or a password",
        rb"(?i)(?:(?:api|access|secret)[_-]?key|(?:access|refresh|auth|api|session)[_-]?token|secret|password)"
        rb"""["']? {0,4}[:=] {0,4}["']?(?!your|[\w./-]{0,60}example)(?=[\w./+-]{0,60}\d[a-z]{1,20}\d)"""
        rb"[\w+][\w./+-]{11,512}+(?![(\[])",
    ),
)
"""These have no fixed prefix, so they apply only to settings, and to small files that are no tables."""
MAX_SETTINGS_BYTES = 1 << 16
_CREDENTIAL_PATH = re.compile(
    r"/(\.env(rc|\.(?!example|sample|template)[^/]+)?|\.netrc|\.pypirc|\.git-credentials|kaggle\.json"
    r"|rclone\.conf|\.s3cfg|\.boto|\.pgpass|client_secrets?[^/]*\.json|[^/]*accessKeys\.csv|rootkey\.csv"
    r"|[^/]*credentials\.csv|token\.pickle|\.vscode/sftp\.json|\.docker/config\.json|\.kube/config"
    r"|(?!defaults?\.|example\.|sample\.)[^/]+\.env|(secrets|credentials)\.(json|toml|ya?ml)|\.git/config|\.(ssh|aws|gnupg)/.+)$"
)
_SECRET_NAME = re.compile(
    r"(^|_)(TOKEN(_READ|_WRITE)?|SECRET|PASS(WORD)?|(API|ACCESS|SECRET|PRIVATE|HF|WANDB|OPENAI)_?KEY)$", re.IGNORECASE
)
_SECRET_VALUE = re.compile(r"[^\s/<\[]\S{11,}")
"""Excludes short words, paths and special tokens such as <|endoftext|>, which harmless files contain too."""
_TABLE_SUFFIXES = (".jsonl", ".csv", ".tsv", ".parquet", ".arrow")
"""Scraped text quotes strangers' keys, so `_OTHER_FORMATS` do not apply to these."""
_MEDIA_SUFFIXES = (".jpg", ".jpeg", ".png", ".webp", ".wav", ".flac", ".mp3", ".mp4")
_PICKLE_START = re.compile(rb"\x80[\x02-\x05]|PK\x03\x04.{26,300}?/data\.pkl", re.DOTALL)

Span = tuple[int, int]
"""The start and the end of a range of bytes."""
_Patterns = tuple[tuple[str, bytes], ...]


class _Finding(NamedTuple):
    """The kind of credential in a file, or "". With `masks`, the file can be sent without these ranges."""

    kind: str = ""
    masks: tuple[Span, ...] = ()


class Gate:
    """Decides what may be sent to other hosts.

    Args:
        folder: The secret variables come from the environment, and from `.env` files in this folder and above it.
    """

    def __init__(self, folder: Path = Path()) -> None:
        own = [
            (f"the value of {name}", re.escape(os.fsencode(value)))
            for name, value in (*os.environ.copy().items(), *_read_dotenv(folder))
            if is_secret_variable(name) and _SECRET_VALUE.fullmatch(value)
        ]
        self._table_patterns = (_HUB_TOKEN, *own)
        self._patterns = (*self._table_patterns, *_OTHER_FORMATS)

    def admits(self, path: Path) -> bool:
        """Return whether a file may be sent with its `masks` applied. Tell the user once what stays behind."""
        if path.name == TRAINER_ARGUMENTS:
            return False
        kind, masks = self._inspect(path)
        if masks:
            _notify(f"Note: {short_path(path)!r} holds {kind}. Other hosts receive asterisks in its place.")
        elif kind:
            _notify(f"Warning: {short_path(path)!r} is not sent to other hosts, because it holds {kind}.")
        return bool(masks) or not kind

    def masks(self, path: Path) -> Sequence[Span]:
        """Return the ranges of an admitted file that must be overwritten with `MASK`, in order and disjoint."""
        return self._inspect(path).masks

    def require_file(self, path: Path) -> None:
        """Raise `ConfigError` if a file that other hosts cannot do without would be withheld."""
        kind, masks = self._inspect(path)
        if kind and not masks:
            raise _refusal(kind, short_path(path))

    def require_text(self, text: str, place: str) -> None:
        """Raise `ConfigError` if a text holds a credential. `place` names the text in the error."""
        if kind := self.find_credential(text):
            raise _refusal(kind, place)

    def find_credential(self, text: str, *, sent: bytes = b"") -> str:
        """Return the kind of a credential that is in a text of settings or arguments but not in `sent`, or ""."""
        content = os.fsencode(text)
        for kind, (start, end) in _search(content, self._patterns + _SETTINGS_FORMATS):
            if content[start:end] not in sent:
                return kind
        return ""

    def redact(self, content: bytes) -> bytes:
        """Mask the credentials in a log or a record, and keep its length."""
        return apply_masks(content, 0, [span for _, span in _search(content, self._patterns)])

    def _inspect(self, path: Path) -> _Finding:
        suffix = path.suffix.lower()
        patterns = self._table_patterns if suffix in _TABLE_SUFFIXES else self._patterns
        status = path.stat()
        if status.st_size <= MAX_SETTINGS_BYTES and suffix not in _TABLE_SUFFIXES:
            patterns += _SETTINGS_FORMATS
        version = (status.st_ino, status.st_size, status.st_ctime_ns)
        return _inspect_file(path.absolute(), () if suffix in _MEDIA_SUFFIXES else patterns, version)


def is_secret_variable(name: str) -> bool:
    """Return whether the name of an environment variable suggests a credential."""
    return _SECRET_NAME.search(name) is not None


def apply_masks(block: bytes, offset: int, masks: Iterable[Span]) -> bytes:
    """Overwrite the masked ranges in a block that starts at byte `offset` of its file."""
    for start, end in masks:
        first = max(start - offset, 0)
        last = min(end - offset, len(block))
        if first < last:
            block = block[:first] + MASK * (last - first) + block[last:]
    return block


@functools.lru_cache(maxsize=1 << 18)
def _inspect_file(path: Path, patterns: _Patterns, _version: tuple[int, ...]) -> _Finding:
    if _CREDENTIAL_PATH.search(str(path)) or _CREDENTIAL_PATH.search(os.path.realpath(path)):
        return _Finding("private settings")
    if not patterns:
        return _Finding()
    with open(path, "rb") as file:
        size = os.fstat(file.fileno()).st_size
        ends = {0: file.read(size if size <= 2 * SEARCHED_BYTES else SEARCHED_BYTES)}
        if size > 2 * SEARCHED_BYTES:
            file.seek(size - SEARCHED_BYTES)
            ends[size - SEARCHED_BYTES] = file.read(SEARCHED_BYTES)
    kinds: dict[Span, str] = {}
    for offset, content in ends.items():
        for kind, span in _search(content, patterns):
            masked = _clip_to_pickled_string(content, span) if _PICKLE_START.match(ends[0]) else None
            if masked is None:
                return _Finding(kind)
            kinds[offset + masked[0], offset + masked[1]] = kind
    return _Finding(next(iter(kinds.values()), ""), _merge(kinds))


def _clip_to_pickled_string(content: bytes, span: Span) -> Span | None:
    """End a match where its string ends, because the next opcode may be a letter. Return None outside a string."""
    start, end = span
    for opcode in range(start - 2, max(-1, start - (1 << 16)), -1):
        width = {ord("X"): 4, 0x8C: 1}.get(content[opcode])  # BINUNICODE and SHORT_BINUNICODE
        if width is None:
            continue
        first = opcode + 1 + width
        last = first + int.from_bytes(content[opcode + 1 : first], "little")
        is_memoized = content[last : last + 1] in (b"q", b"r", b"\x94")
        if first <= start < last and is_memoized:
            return start, min(end, last)
    return None


def _merge(spans: Iterable[Span]) -> tuple[Span, ...]:
    merged: list[Span] = []
    for start, end in sorted(spans):
        if merged and start <= merged[-1][1]:
            merged[-1] = (merged[-1][0], max(end, merged[-1][1]))
        else:
            merged.append((start, end))
    return tuple(merged)


def _search(content: bytes, patterns: _Patterns) -> Iterator[tuple[str, Span]]:
    for kind, pattern in patterns:  # Separate searches for literal prefixes are faster than one alternation.
        for match in re.finditer(pattern, content):
            yield kind, match.span()


def _read_dotenv(folder: Path) -> Iterator[tuple[str, str]]:
    paths = [parent / ".env" for parent in (folder.absolute(), *folder.absolute().parents)]
    paths += [path.with_name(".env.local") for path in paths]
    paths += [path for path in folder.absolute().glob("*.env*") if _CREDENTIAL_PATH.search(str(path))]
    for path in filter(os.path.isfile, dict.fromkeys(paths)):
        with contextlib.suppress(OSError), open(path, encoding="utf-8", errors="replace") as file:
            # `dotenv_values` would log each line that it cannot parse, and an `.envrc` is a shell script.
            yield from ((line.key, line.value) for line in parse_stream(file) if line.key and line.value)


def _refusal(kind: str, place: str) -> ConfigError:
    return ConfigError(
        f"Other machines would receive {kind} in {place}.",
        next_step="Remove it, and set a variable such as HF_TOKEN on each machine instead.",
    )


@functools.cache
def _notify(text: str) -> None:
    print_line(text)
