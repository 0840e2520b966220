"""The kombu transport, and so the broker of Celery. Install it with the extra `celery`.

    broker_transport = "broky.kombu:Transport"
    broker_url = "broky://n1:7400,n2:7400"

kombu has no entry point for transports. The first setting loads this module; an `import broky.kombu` does the same.
"""

from kombu.transport import TRANSPORT_ALIASES

from ._transport import Transport

__all__ = ["Transport"]

TRANSPORT_ALIASES["broky"] = "broky.kombu:Transport"
