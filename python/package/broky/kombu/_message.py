"""A kombu message as a payload: one line of JSON with its headers and properties, and then its body as it is.

Waiting jobs have this format, so later versions must read it.
"""

from __future__ import annotations

from typing import Any

from kombu.utils.json import dumps, loads

Raw = dict[str, Any]
"""A message of kombu's virtual transports: `body`, `headers`, `properties`, `content-type` and `content-encoding`."""


def encode(message: Raw) -> bytes:
    head = dict(message)
    body = head.pop("body") or b""
    line: str = dumps(head, separators=(",", ":"))
    return b"\n".join((line.encode(), body.encode() if isinstance(body, str) else body))


def decode(payload: bytes) -> Raw:
    """Raises `ValueError` for a payload of another program."""
    line, _, body = payload.partition(b"\n")
    try:
        message: Raw = loads(line)
        parts = (message["headers"], message["properties"]["delivery_info"])
    except (ValueError, TypeError, KeyError) as error:
        raise ValueError(f"the payload is no message of kombu: {error!r}") from error
    if not all(isinstance(part, dict) for part in parts):
        raise ValueError("the payload is no message of kombu: its headers are no object")
    message["body"] = body
    return message
