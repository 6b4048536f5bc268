"""An S3 server on loopback, which records its requests and can refuse them. Use it through the fixture `bucket`."""

from __future__ import annotations

import contextlib
import functools
import logging
import os
import threading
import uuid
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple

import pytest

KEY_ID, SECRET = "test-key-id", "test-secret-of-the-bucket"
WsgiApp = Callable[[dict[str, Any], Callable[..., Any]], Iterable[bytes]]
_ERROR_CODES = {403: "AccessDenied", 500: "InternalError", 503: "SlowDown"}


class Request(NamedTuple):
    """One request. `key` is empty for a listing, and `size` counts the bytes of both bodies."""

    method: str
    key: str
    size: int = 0
    key_id: str = ""


@dataclass
class Bucket:
    """An empty bucket. Commands that the test starts find its server in the environment.

    Attributes:
        requests: The requests that were served, in order.
        fault: Sees each request first, and may block. It returns 403, 500 or 503 to refuse the request.
    """

    name: str
    app: WsgiApp
    requests: list[Request] = field(default_factory=list)
    fault: Callable[[Request], int | None] = lambda _: None

    @property
    def url(self) -> str:
        return f"s3://{self.name}"

    def put(self, key: str, content: bytes | str) -> str:
        """Store an object, and return its URL. Like the next methods, this is neither recorded nor refused."""
        body = content.encode() if isinstance(content, str) else content
        self._client().put_object(Bucket=self.name, Key=key, Body=body)
        return f"{self.url}/{key}"

    def put_folder(self, key: str, folder: Path) -> str:
        for path in filter(Path.is_file, folder.rglob("*")):
            self.put(f"{key}/{path.relative_to(folder)}", path.read_bytes())
        return f"{self.url}/{key}"

    def get(self, key: str) -> bytes:
        return self._client().get_object(Bucket=self.name, Key=key)["Body"].read()

    def delete(self, key: str) -> None:
        self._client().delete_object(Bucket=self.name, Key=key)

    def sizes(self, prefix: str = "") -> dict[str, int]:
        """Return the size of each object whose key starts with `prefix`."""
        pages = self._client().get_paginator("list_objects_v2").paginate(Bucket=self.name, Prefix=prefix)
        return {entry["Key"]: entry["Size"] for page in pages for entry in page.get("Contents", ())}

    def _client(self) -> Any:
        return _server().client


class _Server:
    """Passes each request to the application of its bucket. Other names go to moto, which has no such bucket."""

    def __init__(self) -> None:
        import boto3
        from moto.moto_server.werkzeug_app import create_backend_app
        from werkzeug.serving import make_server

        logging.getLogger("werkzeug").setLevel(logging.ERROR)
        self.moto: WsgiApp = create_backend_app("s3")
        self.buckets: dict[str, Bucket] = {}
        server = make_server("127.0.0.1", 0, self._serve, threaded=True)
        threading.Thread(target=server.serve_forever, daemon=True).start()
        self.endpoint = f"http://127.0.0.1:{server.server_port}"
        keys = {"aws_access_key_id": "oracle", "aws_secret_access_key": SECRET}
        self.client = boto3.client("s3", endpoint_url=self.endpoint, region_name="us-east-1", **keys)

    def _serve(self, environ: dict[str, Any], start_response: Callable[..., Any]) -> Iterable[bytes]:
        from werkzeug.wrappers import Response

        name, _, key = environ["PATH_INFO"].lstrip("/").partition("/")
        key_id = environ.get("HTTP_AUTHORIZATION", "").partition("Credential=")[2].partition("/")[0]
        bucket = self.buckets.get(name)
        if bucket is None or key_id == "oracle":
            return (bucket.app if bucket else self.moto)(environ, start_response)
        request = Request(environ["REQUEST_METHOD"], key, int(environ.get("CONTENT_LENGTH") or 0), key_id)
        if status := bucket.fault(request):
            environ["wsgi.input"].read(request.size)
            body = f"<Error><Code>{_ERROR_CODES[status]}</Code><Message>Injected</Message></Error>"
            return Response(body, status)(environ, start_response)
        response = b"".join(bucket.app(environ, start_response))
        bucket.requests.append(request._replace(size=request.size + len(response)))
        return [response]


_server = functools.cache(_Server)


def hide_credentials() -> None:
    """Keep storage clients from finding the developer's credentials, or asking a metadata service for some."""
    for name in [name for name in os.environ if name.startswith(("AWS_", "FSSPEC_"))]:
        del os.environ[name]
    os.environ["AWS_EC2_METADATA_DISABLED"] = "true"
    for name in ("AWS_CONFIG_FILE", "AWS_SHARED_CREDENTIALS_FILE", "BOTO_CONFIG"):
        os.environ[name] = os.devnull


@contextlib.contextmanager
def new_bucket(app: WsgiApp | None = None) -> Iterator[Bucket]:
    """Create a bucket on moto or on `app`, and put the server's endpoint and dummy keys into the environment."""
    server = _server()
    bucket = Bucket(f"test-{uuid.uuid4().hex[:12]}", app or server.moto)
    server.buckets[bucket.name] = bucket
    server.client.create_bucket(Bucket=bucket.name)
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_ENDPOINT_URL", server.endpoint)
        patch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
        patch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
        patch.setenv("AWS_DEFAULT_REGION", "us-east-1")
        patch.setenv("AWS_MAX_ATTEMPTS", "1")  # An outage then shows without botocore's pauses.
        yield bucket
