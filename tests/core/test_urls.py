"""URLs are recognized, kept free of secrets, and listed without taking a failure for an empty folder."""

from __future__ import annotations

from pathlib import Path

import pytest

from support.buckets import Bucket
from trainingkit.core.errors import ConfigError, StorageError
from trainingkit.core.urls import check_url, is_url, list_url, open_url


@pytest.mark.parametrize("url", ["s3://b/run", "gs://b", "s3://b/shard-?.bin", "s3://b/model@v2/x", "s3://b/a=1/b"])
def test_url_survives_path(url: str) -> None:
    assert is_url(Path(url)) and check_url(Path(f"{url}/"), field="x") == url


@pytest.mark.parametrize("path", ["runs/a", "/mnt/s3:/bucket", "run-12:30", "70:s3://b/web", "C:/x", ""])
def test_other_paths_are_no_urls(path: str) -> None:
    assert not is_url(path)


@pytest.mark.parametrize(
    "url", ["s3://id:hunter2@b/x", "s3://id:hunter2/2+x@b/x", "s3://hunter2@b", "https://h/x?a=1&Signature=hunter2"]
)
def test_secret_is_refused_and_not_shown(url: str) -> None:
    with pytest.raises(ConfigError, match="credentials") as caught:
        check_url(url, field="x")
    assert "hunter2" not in str(caught.value)


def test_unknown_scheme_is_a_config_error() -> None:
    with pytest.raises(ConfigError) as caught:
        open_url("s4://b/x", field="run.folder")
    assert caught.value.field == "run.folder"


def test_listing_tells_empty_from_missing_and_refused(bucket: Bucket) -> None:
    bucket.put("a/b/one", "1")
    bucket.put("ab", "22")
    before = list_url(f"{bucket.url}/a", field="x")
    assert {name: file.size for name, file in before.items()} == {"b/one": 1}
    assert list(list_url(f"{bucket.url}/ab", field="x")) == [""]
    assert list_url(f"{bucket.url}/c", field="x") == {}
    bucket.put("a/b/one", "2")
    assert list_url(f"{bucket.url}/a", field="x") != before
    with pytest.raises(StorageError, match="does not exist"):
        list_url(f"{bucket.url}-absent/a", field="x")
    bucket.fault = lambda _: 403
    with pytest.raises(StorageError, match="credentials"):
        list_url(f"{bucket.url}/c", field="x")
    bucket.fault = lambda _: 500
    with pytest.raises(StorageError):
        list_url(f"{bucket.url}/c", field="x")
