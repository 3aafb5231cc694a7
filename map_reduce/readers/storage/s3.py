"""Workarounds and extensions for the s3fs file system."""

from __future__ import annotations

from typing import Any

from map_reduce.util.redaction import S3_SCHEMES

KEY_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY")

BAD_CREDENTIALS = (
    "ExpiredToken",
    "InvalidAccessKeyId",
    "InvalidToken",
    "RequestTimeTooSkewed",
    "SignatureDoesNotMatch",
    "TokenRefreshRequired",
)
"""S3 error codes that indicate invalid credentials, and therefore apply to every object."""

VERSION_MARK = "?versionId="
LITERAL_KEYS = "literal_keys"
"""Name of the option that disables parsing :data:`VERSION_MARK` in S3 keys.

It is used for keys from a listing, in which the mark is part of the name.
"""


class S3Mixin:
    """A mixin that overrides and extends ``S3FileSystem``."""

    protocol = S3_SCHEMES
    kwargs: dict[str, Any]
    retries: int
    _call_s3: Any
    _info: Any

    def __init__(self, *, literal_keys: bool = False, **options: Any) -> None:
        self._literal_keys = literal_keys
        super().__init__(**options)

    def split_path(self, path: str) -> tuple[str, str, str | None]:
        """Split an S3 path into its bucket, key and version ID."""
        bucket, key, version = super().split_path(path)  # type: ignore[misc]
        if self._literal_keys and VERSION_MARK in path:
            return bucket, key.rstrip("/") + path[path.index(VERSION_MARK) :], None
        return bucket, key, version

    async def _object_info(self, path: str) -> Any:
        """Like ``info``, but preserve the ``Content-Encoding`` header."""
        bucket, key, version = self.split_path(path)
        if not key:
            return await self._info(path)
        try:
            head = await self._call_s3("head_object", self.kwargs, **_locate(bucket, key, version))
        except FileNotFoundError:
            # The path might be a folder.
            return await self._info(path)
        except OSError as error:
            if get_error_code(error) in ("400", "403"):
                # A HEAD response has no body, so send a GET to obtain the reason for the error.
                await self._object_range(path, 0, 1)
            raise
        return {**head, "type": "file", "size": head["ContentLength"]}

    async def _object_range(self, path: str, start: int, end: int) -> tuple[bytes, dict[str, Any]]:
        """Like ``cat_file``, but also return the object's metadata from the response."""
        # This wrapper retries a request if the response body is truncated.
        from s3fs.core import _error_wrapper

        where = _locate(*self.split_path(path))

        async def get() -> tuple[bytes, dict[str, Any]]:
            response = await self._call_s3("get_object", Range=f"bytes={start}-{end - 1}", **where)
            body = response.pop("Body")
            try:
                data = await body.read()
            finally:
                body.close()
            size = response.get("ContentRange", "").rpartition("/")[2]
            return data, {**response, "size": int(size) if size.isdecimal() else None}

        result: tuple[bytes, dict[str, Any]] = await _error_wrapper(get, retries=self.retries)
        return result


def _locate(bucket: str, key: str, version: str | None) -> dict[str, str]:
    return {"Bucket": bucket, "Key": key} | ({"VersionId": version} if version else {})


def get_error_code(error: BaseException) -> str | None:
    """Return the error code of an S3 response, which is the HTTP status if there is no body."""
    response = getattr(error.__cause__, "response", None)
    return response.get("Error", {}).get("Code") if isinstance(response, dict) else None
