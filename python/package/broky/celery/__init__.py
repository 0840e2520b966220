"""The result backend of Celery. Install it with the extra `celery`; Celery finds it by an entry point.

    result_backend = "broky://n1:7400,n2:7400"
"""

from ._backend import Backend
from ._errors import ResultLostError

__all__ = ["Backend", "ResultLostError"]
