"""Turns broky's exceptions into those that kombu and Celery expect."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

from amqp.exceptions import RecoverableConnectionError
from kombu.exceptions import ChannelError

import broky

MEMBERSHIP_ENDS = (broky.ClosedError, broky.ForkError)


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
    is_transient = error.retryable and not isinstance(error, broky.QueueFullError)
    kind = RecoverableConnectionError if is_transient or isinstance(error, MEMBERSHIP_ENDS) else ChannelError
    translation: Exception = kind(f"broky: {error}")
    return translation


def not_found(what: str) -> Exception:
    error: Exception = ChannelError(f"NOT_FOUND - {what}", (50, 10), "Channel.queue_declare", "404")
    return error
