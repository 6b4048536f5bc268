"""`trainingkit data build`: tokenize text once for many training runs."""

from __future__ import annotations

import json
import shlex
from pathlib import Path

from trainingkit.cli.progress import display_progress
from trainingkit.core.status import Status
from trainingkit.core.units import format_bytes, format_count, parse_bytes


def data_build(
    input_path: str,
    output: Path,
    /,
    *,
    tokenizer: Path | None = None,
    train_bpe: int | None = None,
    shard_bytes: str = "128 MB",
    validation_share: float = 0.05,
    separator: str | None = None,
    text_column: str | None = None,
    encoding: str = "utf-8",
    skip_unusable: bool = False,
) -> None:
    """Tokenize text files into a folder that [data] kind = "tokens" reads.

    Text is streamed, so it may be larger than memory. Each file or table row is one document, and documents are packed
    end to end. For tables, the output names the columns used and the rows read and dropped.

    Example: trainingkit data build books/ tokens/ --train-bpe 8192

    Parameters
    ----------
    input_path
        A file, a folder or a quoted glob of text: plain, compressed, or a column of .jsonl, .csv or .parquet files.
    output
        A new or empty folder.
    tokenizer
        Hub name or folder of a Hugging Face fast tokenizer (with tokenizer.json, or vocab.json and merges.txt).
    train_bpe
        Train a byte-level BPE with this vocabulary size on the training split, instead of using --tokenizer.
    shard_bytes
        Size after which a new shard begins, for example "64 MB".
    validation_share
        Fraction held out for validation: of the files if there are at least 20, otherwise of the bytes. Files that
        are named for validation, such as valid.txt, are held out instead.
    separator
        The token put after each document; by default the tokenizer's end-of-text token.
    text_column
        The column of tables that holds the text; by default "text", a chat format, or the only text column.
    encoding
        The encoding of the files that have no byte-order mark, such as cp1252 or gbk.
    skip_unusable
        Skip the files that cannot be read as text, instead of stopping.
    """
    from rich.console import Console

    from trainingkit.data.text.build import BuildOptions, build_tokens

    n_bytes = parse_bytes(shard_bytes, field="--shard-bytes")
    options = BuildOptions(
        tokenizer, train_bpe, n_bytes, validation_share, separator, text_column, encoding, skip_unusable
    )
    with display_progress() as show:

        def show_progress(stage: str, done: int, total: int) -> None:
            show(Status(stage, done / max(1, total), text=f"{format_bytes(done)} of {format_bytes(total)}"))

        built = build_tokens(input_path, output, options, show_progress)
    text_bytes = built.train.text_bytes + built.validation.text_bytes
    console = Console(highlight=False, soft_wrap=True)
    console.print(
        f"{format_bytes(text_bytes)} of text became {format_count(built.train.tokens)} training and "
        f"{format_count(built.validation.tokens)} validation tokens (vocabulary {built.vocab_size}).",
        markup=False,
    )
    for note in built.notes:
        console.print(f"Note: {note}", markup=False)
    path = shlex.quote(f"data.path={json.dumps(str(output), ensure_ascii=False)}")
    console.print(f"Train on it: trainingkit train --set data.kind=tokens --set {path}", markup=False)
