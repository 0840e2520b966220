"""A kombu message as a payload: one line of JSON with its headers and properties, and then its body as it is.

Waiting jobs have this format, so later versions must read it.
"""

from __future__ import annotations

import json
from typing import Any

from kombu.utils.json import JSONEncoder, loads

Raw = dict[str, Any]
"""A message of kombu's virtual transports: `body`, `headers`, `properties`, `content-type` and `content-encoding`."""

_encoder = JSONEncoder(separators=(",", ":"))


def encode(message: Raw) -> bytes:
    head = dict(message)
    body = head.pop("body") or b""
    line: str = _encoder.encode(head)
    return b"\n".join((line.encode(), body.encode() if isinstance(body, str) else body))


def decode(payload: bytes) -> Raw:
    """Raises `ValueError` for a payload of another program."""
    line, _, body = payload.partition(b"\n")
    try:
        # kombu's decoder is much slower, and differs only for its own types.
        message: Raw = loads(line) if b'"__type__"' in line else json.loads(line.decode())
        parts = (message["headers"], message["properties"]["delivery_info"])
    except (ValueError, TypeError, KeyError) as error:
        raise ValueError(f"the payload is no message of kombu: {error!r}") from error
    if not all(isinstance(part, dict) for part in parts):
        raise ValueError("the payload is no message of kombu: its headers are no object")
    message["body"] = body
    return message
