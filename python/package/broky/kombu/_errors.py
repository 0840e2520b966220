"""Turns broky's exceptions into those that kombu and Celery expect."""

from __future__ import annotations

import contextlib
import functools
import logging
from collections.abc import Iterator

from amqp.exceptions import RecoverableConnectionError
from kombu.exceptions import ChannelError

import broky

MEMBERSHIP_ENDS = (broky.ClosedError, broky.ForkError)

log = logging.getLogger("broky.kombu")


@functools.lru_cache(maxsize=256)
def warn_once(text: str) -> None:
    log.warning("%s", text)


@contextlib.contextmanager
def if_group_exists() -> Iterator[None]:
    try:
        yield
    except broky.GroupError as error:
        if error.code != "GROUP_MISMATCH":
            raise


@contextlib.contextmanager
def translated() -> Iterator[None]:
    """After a connection error, a worker connects and declares again. A channel error is a refusal, which ends it."""
    try:
        yield
    except broky.ConfigError:
        raise
    except broky.Error as error:
        raise translate(error) from error


def translate(error: broky.Error) -> Exception:
    kind = RecoverableConnectionError if is_outage(error) or isinstance(error, MEMBERSHIP_ENDS) else ChannelError
    translation: Exception = kind(f"broky: {error}")
    return translation


def is_outage(error: broky.Error) -> bool:
    return error.retryable and not isinstance(error, broky.QueueFullError)


def not_found(what: str) -> Exception:
    error: Exception = ChannelError(f"NOT_FOUND - {what}", (50, 10), "Channel.queue_declare", "404")
    return error
