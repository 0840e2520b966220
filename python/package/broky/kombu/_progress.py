"""Lets kombu's retry of a publish continue the failed attempt, so that no queue gets the message twice.

A retry has a new connection and a new message, but the same dict of properties. So that dict carries the progress, which
ends with the call of `publish`.
"""

from __future__ import annotations

from typing import Any

from broky._native import Resend

from ._message import Raw


class Progress:
    def __init__(self, payload: bytes) -> None:
        self.payload = payload
        self.parts_id: str | None = None
        self.served: set[str] = set()
        """The queues that have confirmed the message."""
        self.resends: dict[str, Resend] = {}
        """By the name of the queue."""


class _DeliveryInfo(dict[str, Any]):
    """Its attribute is no part of the encoded message."""

    progress: Progress


def save(message: Raw, progress: Progress) -> None:
    info = _DeliveryInfo(message["properties"]["delivery_info"])
    info.progress = progress
    message["properties"]["delivery_info"] = info


def take(message: Raw, payload: bytes) -> Progress:
    """The progress of the message's failed attempt, or a new one."""
    info = message["properties"]["delivery_info"]
    if isinstance(info, _DeliveryInfo):
        message["properties"]["delivery_info"] = dict(info)
        if info.progress.payload == payload:
            return info.progress
    return Progress(payload)
