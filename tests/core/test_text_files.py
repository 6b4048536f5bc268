"""A file of settings is UTF-8 or has a byte-order mark. No other encoding is guessed."""

from __future__ import annotations

import codecs

import pytest

from trainingkit.core.errors import ConfigError
from trainingkit.core.textfile import read_text

TEXT = "name = 'plain'\n# Die Größe der Bücher\n"


@pytest.mark.parametrize(
    ("mark", "encoding"),
    [
        (b"", "utf-8"),
        (codecs.BOM_UTF8, "utf-8"),
        (codecs.BOM_UTF16_LE, "utf-16-le"),
        (codecs.BOM_UTF16_BE, "utf-16-be"),
        (codecs.BOM_UTF32_LE, "utf-32-le"),
        (codecs.BOM_UTF32_BE, "utf-32-be"),
    ],
)
def test_a_byte_order_mark_selects_the_encoding(tmp_path, mark, encoding):
    path = tmp_path / "file.txt"
    path.write_bytes(mark + TEXT.encode(encoding))
    assert read_text(path, field="file") == TEXT


@pytest.mark.parametrize("encoding", ["cp1252", "cp1250", "mac-roman"])
def test_other_encodings_are_refused_with_the_line(tmp_path, encoding):
    path = tmp_path / "file.txt"
    path.write_bytes(TEXT.encode(encoding))
    with pytest.raises(ConfigError) as caught:
        read_text(path, field="file")
    assert (caught.value.field, caught.value.found) == ("file", f"{path}, line 2")
