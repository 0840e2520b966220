"""The transport's knowledge of Celery: the headers of a task, and its revocation.

A task with a distant `eta` waits in its queue as a scheduled job, which has the task's id as its name. A worker gets it
shortly before that time, and its own timer does the rest. So the worker's clock decides, as with every other broker.

Workers remember a revocation only for hours, and only while they run. So the sender of a revocation also replaces the
scheduled job by a marked one that is due at once. The worker then ends the task as revoked, and fails its chord.
"""

from __future__ import annotations

import json
import sys
import time
from datetime import datetime, timedelta, timezone
from typing import Any

from kombu.compression import decompress
from kombu.utils.encoding import ensure_bytes

import broky

from ._message import Raw

LEAD_SECONDS = 10
DELAY_SECONDS_MAX = 365 * 86_400
EARLIEST_ZONE = timezone(timedelta(hours=14))
"""Only the worker knows the zone of an `eta` without one. In this zone, no task is late."""
ID_BYTES_MAX = 250
REVOKED = "celery-revoked"
"""The header of a marked job. Its value is the task's id."""
SIGNED = "application/data"
"""The content type of Celery's serializer `auth`."""


def is_task(message: Raw) -> bool:
    return has_task_headers(message) or _is_of_protocol_1(message)


def has_task_headers(message: Raw) -> bool:
    return "task" in message["headers"] and "id" in message["headers"]


def _is_of_protocol_1(message: Raw) -> bool:
    """Such a task has all its fields in its body. Their names show without decoding, unless Celery has signed the body."""
    if not {"correlation_id", "reply_to"} <= message["properties"].keys():
        return False
    if message["content-type"] == SIGNED:
        return True
    body = ensure_bytes(message["body"] or b"")
    if method := message["headers"].get("compression"):
        body = decompress(body, method)
    return b"taskset" in body and b"timelimit" in body


def is_event(message: Raw) -> bool:
    """Whether a worker sends this message to its monitors, such as a heartbeat."""
    return bool(message["headers"].keys() == {"hostname"} and message["properties"].get("delivery_mode") == 1)


def is_mailbox(name: str) -> bool:
    """Whether a queue or an exchange carries the commands of `celery control`, or their replies."""
    return name.endswith(".pidbox")


def delay(task: Raw) -> float | None:
    """The seconds for which the queue holds the task back. The worker reports an invalid `eta`."""
    try:
        eta = datetime.fromisoformat(task["headers"].get("eta") or "")
        seconds = eta.replace(tzinfo=eta.tzinfo or EARLIEST_ZONE).timestamp() - time.time() - LEAD_SECONDS
    except (TypeError, ValueError, OverflowError):
        return None
    return min(seconds, DELAY_SECONDS_MAX) if seconds > 0 else None


def job_name(task_id: object, retries: int) -> str | None:
    """With `acks_late`, a task still has its name when it sends its retry. So the retries alternate between two names."""
    name = str(task_id)
    if not 0 < len(name.encode()) <= ID_BYTES_MAX:
        return None
    return f"{name}/odd" if retries % 2 else name


def revoked_ids(exchange: str, message: Raw) -> list[Any]:
    """The tasks that a command revokes at all workers."""
    if not is_mailbox(exchange) or "ticket" in message["headers"] or message["content-type"] != "application/json":
        return []
    command = json.loads(message["body"])
    if command.get("method") != "revoke" or command.get("destination") or command.get("pattern"):
        return []
    ids = command["arguments"].get("task_id")
    return ids if isinstance(ids, list) else [ids]


def revoke(client: broky.Client, group: str, ids: list[Any]) -> None:
    for task_id in ids:
        for name in filter(None, (job_name(task_id, 0), job_name(task_id, 1))):
            job = client.job(group, name)
            if job is not None and job.state == "delayed":
                marks = {REVOKED: str(task_id)}
                client.enqueue(group, job.message.payload, name=name, replace=True, key=job.message.key, headers=marks)


def note_revocation(job: broky.Job) -> None:
    """Tells the worker in this process that the task of a marked job is revoked."""
    if (task_id := job.headers.get(REVOKED)) and (state := sys.modules.get("celery.worker.state")):
        state.revoked.add(task_id.decode())
