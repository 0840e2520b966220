"""The edits that the last release's tests and checks need, for scripts/check released-programs.

Each key is a part of the changelog's entry for that change. Empty the list after a release.
"""

from __future__ import annotations

from checks.compatibility.interface_edits import Edit
from checks.nodes import AS_ADMIN

CLIENTS = "cluster-tests/checks/clients/check.py"
NODES = "cluster-tests/checks/nodes.py"
QUEUES = "python/tests/test_queues.py"
RESULTS = "python/tests/test_celery_results.py"
TLS = "cluster-tests/checks/clients/tls.py"
STEPS = {
    "rejects pushes when it is full": [
        Edit("python/tests/test_callers.py", '"jobs", backlog_max=65536', '"jobs", backlog_max=65536, when_full="drop_oldest"'),
        Edit(QUEUES, '"lossy", "k",', '"lossy", "k", when_full="drop_oldest",'),
    ],
    "An evicted Celery result has the state": [
        Edit(RESULTS, 'app.AsyncResult(task_id).state == "PENDING"', 'app.client.value(f"celery/celery-task-meta-{task_id}") is None'),
    ],
    "The backend keeps up to 650 kB in `PREFIX/ended/*`": [
        Edit(RESULTS, 'client.values("celery/*")', 'client.values("celery/celery-*")'),
        # A timer writes these values, so no task waits for its calls.
        Edit(RESULTS, "import time\n", "import threading\nimport time\n"),
        Edit(RESULTS, "made.append((name, key))", "isinstance(threading.current_thread(), threading.Timer) or made.append((name, key))"),
    ],
    "needs an admin": [
        Edit(NODES, 'WITHOUT_PROXY.open(f"http://{address}{path}",',
             'WITHOUT_PROXY.open(urllib.request.Request(f"http://{address}{path}", headers=headers),'),
        Edit(NODES, "def get(address: str, path: str, seconds: float = 5)", "def get(address: str, path: str, seconds: float = 5, **headers: str)"),
        Edit(NODES, "get(self.admin, path, seconds)", f"get(self.admin, path, seconds, **{AS_ADMIN})"),
        Edit(NODES, 'body, 20, content_type="application/json"', f'body, 20, content_type="application/json", **{AS_ADMIN}'),
    ],
    "that cron or Quartz would run on other days is refused": [
        Edit(QUEUES, 'cron="0 15 10 ? * 6L"', 'cron="0 15 10 ? * SATL"'),
        Edit(QUEUES, ' and "FRIL" in caplog.text', ""),
        Edit(CLIENTS, 'cron="0 15 10 ? * 2"', 'cron="0 15 10 ? * TUE"'),
        Edit(CLIENTS, 'assert "runs as" in schedule().result()', "assert not schedule().result()"),
    ],
    "`resume_token` for `compact_resume_token`": [
        Edit("python/tests/test_messages.py", "len(first.compact_resume_token) * 10 < len(first.resume_token)", "first.resume_token"),
        Edit("python/tests/test_messages.py", "first.compact_resume_token", "first.resume_token"),
    ],
    "is always an error": [
        Edit(TLS, 'BROKY_TLS_KEY=missing), "got Bearer right"', 'BROKY_TLS_KEY=missing), "cannot be read"'),
        Edit(TLS, 'BROKY_TLS_CA=missing), "got Bearer right"', 'BROKY_TLS_CA=missing), "cannot be read"'),
        Edit(TLS, 'BROKY_TLS_CERT=missing), "got Bearer right"', 'BROKY_TLS_CERT=missing), "need each other"'),
        Edit(TLS, '"got None"', '"BROKY_TOKEN_FILE"'),
    ],
    "TypeScript and Go take each `OVERLOADED` for a limit of connections": [
        Edit("clients/go/broky_test.go", '"reason":"too many reads"', '"cause":"BUSY","reason":"too many reads"'),
    ],
    "The clients and commands need nodes of 0.7.0 or later": [
        Edit(CLIENTS, '    parts["older"] = partial(older, options.binary, options.old)\n', ""),
    ],
}
