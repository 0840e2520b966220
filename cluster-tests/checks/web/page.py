"""Opens the status page in a headless browser, and uses it while groups fall behind and a node dies.

    scripts/check page [--binary target/release/broky] [--screenshots DIR]

Starts five nodes and Chromium (Debian: chromium) and ends those alone. Fails when

- the page, the commands and the metrics disagree about the lag of a group, or about MQTT sessions,
- a name, key or payload that looks like HTML becomes HTML,
- the page shows a message to a viewer without the permission,
- an admin cannot log in with TLS, or a page under a foreign name can read the admin port,
- the busiest of a thousand connections is not the first, or its button does not close it,
- a view is cut off at 400 or 1280 pixels,
- the page does not refresh once a second, does not show a dead node, or reports an error.
"""

from __future__ import annotations

import json
import re
import subprocess
import time
from pathlib import Path

from checks.mqtt.wire import connect, leave_session
from checks.nodes import FOUR_WORKERS, Cluster, get, new_user, port_of, wait_for
from checks.script import allow_files, new_parser
from checks.web.browser import FOREIGN, Browser, need_chromium

# A name, key and payload, which the page must show as it is.
MARKUP = "<img src=x onerror=alert(1)>"
JOBS = 1234
# The visible elements that reach beyond the window, or whose content is wider than they are.
CUT_OFF = """[...document.querySelectorAll("body *:not(input, select, svg *)")].filter((it) =>
    it.checkVisibility() && (it.getBoundingClientRect().right > innerWidth
        || it.clientWidth && it.scrollWidth > it.clientWidth + 1)).map((it) => it.outerHTML.slice(0, 80))"""


class Page:
    """The status page of the first node."""

    def __init__(self, cluster: Cluster, screenshots: Path | None) -> None:
        self.url = f"http://{cluster.admins[0]}/"
        self.screenshots = screenshots
        self.browser = Browser(cluster)

    def open(self, fragment: str = "") -> None:
        """Loads the page anew, as with a shared link."""
        self.browser.call("Page.navigate", url="about:blank")
        self.browser.call("Page.navigate", url=self.url + fragment)

    def expect(self, *texts: str, within: str = "body") -> float:
        """Waits until an element shows these texts. Returns how long that took."""
        return wait_for(f"{within} shows {texts}", lambda: all(text in self.browser.text(within) for text in texts))

    def search(self, pattern: str, source: str = "newest") -> None:
        for field, value in (("pattern", pattern), ("from", source)):
            self.browser.evaluate(f"document.getElementById('{field}').value = {json.dumps(value)}")
        self.browser.click("#search button")

    def log_in(self, token: str) -> None:
        self.expect("Token", within="#login:not([hidden])")
        self.browser.evaluate(f"document.getElementById('token').value = {json.dumps(token)}")
        self.browser.click("#login button")

    def inspect(self, view: str) -> None:
        """Checks the layout of the present view, and saves its screenshots."""
        assert self.browser.evaluate("document.images.length") == 0, f"{view}: a text became HTML"
        for width, scheme in ((400, "light"), (1280, "dark"), (1280, "light")):
            self.browser.resize(width, 700)
            if self.screenshots:
                self.browser.screenshot(self.screenshots / f"{view}-{width}-{scheme}.png", width, 700, scheme)
            cut = self.browser.evaluate(CUT_OFF)
            assert not cut, f"{view}: cut off at {width} pixels: {cut[-3:]}"


def row_of(group: str) -> str:
    return f'#groups tr:has(a[href="#/groups/{group}"])'


def lags(cluster: Cluster, page: Page) -> dict[str, str]:
    """The lag of the group `mail` in each view."""

    def command(*arguments: str) -> str:
        return subprocess.check_output([cluster.binary, *arguments, "--admin", cluster.admins[1]], text=True)

    def find(pattern: str, text: str) -> str:
        return " and ".join(re.findall(pattern, text, re.MULTILINE))

    groups = json.loads(get(cluster.admins[2], "/groups") or "{}").get("groups", [])
    metrics = "".join(get(admin, "/metrics") or "" for admin in cluster.admins)
    return {
        "top": find(r"^mail +(\S+)", command("top", "--once")),
        "/groups": " and ".join(str(group["lag_messages"]) for group in groups if group["name"] == "mail"),
        "groups": find(r"^mail +\S+ +(\S+)", command("groups")),
        "explain": find(r"mail: (\S+) messages behind", command("explain", "mail.send")),
        "metrics": find(r'^broky_group_lag_messages\{group="mail"\} (\S+)', metrics),
        "page": page.browser.text(f'{row_of("mail")} [data-label="Waiting"]').replace(",", ""),
    }


def check_lag(cluster: Cluster, page: Page) -> None:
    """All views show the same lag of a group: without members, with a member that hangs, and after it has left."""

    def expect(lag: int, members: int) -> None:
        cell = f'{row_of("mail")} [data-label="Members"]'
        wait_for(f"the group has {members} members", lambda: page.browser.text(cell) == str(members))
        page.expect(f"{lag:,}", within=row_of("mail"))
        wait_for(f"all views show the lag {lag}", lambda: set(lags(cluster, page).values()) == {str(lag)},
                 explain=lambda: f"(with {members} members, they show {lags(cluster, page)})")
        assert "No subscriber is behind" not in page.browser.text()
        assert "group mail" not in (get(cluster.admins[0], "/subscribers") or "")

    cluster.create_group("mail", "mail.*", ack_deadline_ms="600000")
    cluster.push(b"a job\n" * JOBS, "mail.send")
    expect(JOBS, 0)
    page.expect("group mail needs attention", within="#verdict")
    flags = ["--group", "mail", "--ack", "manual", "--credit", "4", "--format", "json"]
    member = cluster.run("sub", "mail.*", *flags, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL)
    expect(JOBS - 4, 1)
    member.kill()
    expect(JOBS, 0)


def check_sessions(cluster: Cluster, page: Page) -> None:
    """The page, the list of each node and the metrics show the same MQTT sessions. The page deletes one."""
    assert "MQTT" not in page.browser.text()
    name = "z" * 70 + MARKUP
    leave_session(cluster.clients[1], "idle", "nothing")
    leave_session(cluster.clients[2], name, "commands/#")
    page.expect("0 connections and 2 persistent sessions", within="#mqtt:not([hidden])")
    wait_for("both sessions are offline", lambda: page.browser.text("#sessions").count("offline") == 2)
    cluster.push(b"a command\n" * JOBS, "commands/all")
    page.expect(name, f"{JOBS:,}", within="#sessions tbody tr")
    for node in cluster.nodes:
        listed = node.report("/mqtt/sessions")
        assert [(it["client_id"], it["queued_messages"]) for it in listed["sessions"]] == [(name, JOBS), ("idle", 0)], listed
    assert sum(node.metric("broky_mqtt_persistent_sessions") for node in cluster.nodes) == 2
    page.browser.click("#sessions tbody a")
    page.expect("1 session.", "commands/#", within="#sessions-view")
    page.browser.evaluate("void (window.confirm = () => true)")
    page.browser.click("#sessions-actions button:last-child")
    page.expect("Deleted 1 session. 0 sessions.")
    leave_session(cluster.clients[2], name, "commands/#")
    page.open()


def start_load(cluster: Cluster) -> None:
    """A group that keeps up, a group with a dead letter, and a subscriber that falls behind."""
    cluster.create_group("thumbnails", "image.*", dead_letter_key="failed*")
    cluster.create_group("audit-" + "long" * 20, "audit." + "long" * 30)
    flags = ["--group", "thumbnails", "--ack", "manual", "--format", "%v:%o\\n", "--count", "1"]
    member = cluster.run("sub", "image.*", *flags, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    cluster.push(b"a broken image\n", "image.new")
    assert member.stdout
    member.communicate(b"dead-letter " + member.stdout.readline())
    cluster.run("sub", "image.*", "--group", "thumbnails", "--name", MARKUP, stdout=subprocess.DEVNULL)
    # Nobody reads this subscriber's output.
    cluster.run("sub", "image.*", "--name", MARKUP, stdout=subprocess.PIPE)
    cluster.keep_pushing((b"an image " * 10 + b"\n") * 200_000, "image.new", "--rate", "500")


def check_group(page: Page) -> None:
    page.browser.click(f'{row_of("thumbnails")} [data-label="Running"]')
    page.expect("Group thumbnails", MARKUP, "image.*", "ack_deadline_ms", within="#group-view")
    page.inspect("group")
    assert page.browser.evaluate("location.hash") == "#/groups/thumbnails"
    page.open("#/groups/mail")
    page.expect("Group mail", f"{JOBS:,}", "no member runs", within="#group-view")
    page.open("#/groups/unknown")
    page.expect("No group has this name")


def check_messages(cluster: Cluster, page: Page) -> None:
    cluster.push(b"not a dead letter\n", "failed.other")
    page.open("#/groups/thumbnails")
    page.expect("Look at the dead letters")
    page.browser.click("#dead-letters")
    page.expect("1 message,", "a broken image", "broky-reason: rejected", within="#messages-view")
    cluster.push(b"long" * 100_000, "note." + "long" * 40, "--chunk", "whole")
    cluster.push(bytes(range(256)), "note.binary", "--chunk", "whole")
    cluster.push(f"{MARKUP} payload\n".encode(), f"note. {MARKUP}", "--header", f"header={MARKUP}", "--retain")
    page.search("note.*")
    page.expect("3 messages,", f"note. {MARKUP}", f"{MARKUP} payload", f"header: {MARKUP}", "00 01 02", "only the start")
    page.inspect("messages")
    page.search("note. *", "retained")
    page.expect("1 retained value,", f"{MARKUP} payload")
    page.search("note\\")
    page.expect("the pattern is not valid")


def check_jobs(cluster: Cluster, page: Page) -> None:
    cluster.create_group("reminders", "remind")
    cluster.push(f"{MARKUP} {'long' * 50}\n".encode() * 52, "remind", "--delay", "1h", "--priority", "3")
    cluster.wait_for_group("reminders", "all are scheduled", scheduled_messages=52)
    page.open()
    page.expect("reminders", within="#groups")
    # The page draws between the change of its address and the event for that change.
    page.browser.evaluate("location.hash = '#/jobs?group=reminders&state=delayed', dispatchEvent(new Event('resize'))")
    page.expect("50 scheduled jobs on this page")
    page.browser.click("#jobs-next a")
    page.expect("2 scheduled jobs", MARKUP, "priority 3", "due in")
    page.inspect("jobs")
    page.browser.click("#jobs button")
    page.expect("Retried 1 job.")
    page.browser.evaluate("void (window.confirm = () => true)")
    page.browser.click("#jobs-actions button:last-child")
    page.expect("Deleted 51 jobs.")
    cluster.wait_for_group("reminders", "one job is left", backlog_messages=1, lag_messages=1)


def check_queue(cluster: Cluster, page: Page) -> None:
    """The page shows scheduled jobs and a pause, finds a job by its name, and tells equal workers apart."""
    cluster.create_group("reports", "report", rate="0")
    cluster.output("enqueue", "reports", "nightly", "--name", MARKUP, "--cron", "0 2 1 1 *", "--zone", "Europe/Berlin")
    for _ in range(2):
        cluster.run("sub", "--group", "reports", "--name", MARKUP, stdout=subprocess.DEVNULL)
    page.open()
    page.expect("paused", within=row_of("reports"))
    page.expect("1", within=f'{row_of("reports")} [data-label="Scheduled"]')
    page.expect("Freeze page", within="#pause")
    page.open("#/groups/reports")
    names = "new Set([...document.querySelectorAll('#members td.name')].map((it) => it.textContent)).size"
    wait_for("the workers differ", lambda: page.browser.evaluate(names) == 2)
    page.inspect("queue")
    page.browser.click("#group-find a")
    page.expect("0 waiting jobs")
    for name, texts in (("other", ["No job has this name"]), (MARKUP, ["is scheduled", f"name {MARKUP}", "Europe/Berlin"])):
        page.browser.evaluate(f"document.getElementById('job-name').value = {json.dumps(name)}")
        page.browser.click("#jobs-search button")
        page.expect(*texts, within="#jobs-view")
    page.inspect("named-job")


def check_connections(cluster: Cluster, page: Page) -> None:
    """The page names a flood among a thousand connections, and closes its connection."""
    allow_files()
    devices = [connect(cluster.nodes[n % 3], f"sensor-{n}", expiry=n % 2) for n in range(1000)]
    devices[0].publish_all(((f"state/{n}", b"on") for n in range(30)), retain=True)
    wait_for("each session is listed once", lambda: cluster.nodes[0].report("/mqtt/sessions?prefix=sensor-")["selected"] == 1000)
    flooder = connect(cluster.nodes[1], "long" * 20 + MARKUP)

    def is_first(table: str) -> bool:
        flooder.publish(MARKUP + "long" * 20, b"x" * 100_000)
        return MARKUP in page.browser.text(f"{table} tbody tr")

    page.open()
    page.expect("state/*", within="#holders")
    wait_for("the page names the key", lambda: is_first("#busiest-keys"))
    page.inspect("flood")
    page.browser.click('nav a[data-view="connections"]')
    wait_for("the page names the connection", lambda: is_first("#connections"))
    page.expect("these are the 50 busiest")
    page.inspect("connections")
    for text, note in (("sensor-", "1,000 connections;"), ("longlong", "1 connection.")):
        page.browser.evaluate(f"document.getElementById('connection-find').value = '{text}'")
        page.browser.click("#connections-search button")
        page.expect(note, within="#connections-note")
    page.browser.evaluate("void (window.confirm = () => true)")
    page.browser.click("#connections button")
    page.expect("Closed the connection", "0 connections.")
    assert flooder.read() is None


def check_dead_jobs(cluster: Cluster, page: Page) -> None:
    cluster.create_group("invoices", "invoice")
    cluster.push(b"".join(b'{"invoice": %d}\n' % n for n in range(1000)), "invoice")
    flags = ["--group", "invoices", "--ack", "manual", "--format", "dead-letter %v:%o\\n", "--credit", "1000", "--count", "1000"]
    member = cluster.run("sub", *flags, stdin=subprocess.PIPE, stdout=subprocess.PIPE)
    cluster.spawn(["cat"], stdin=member.stdout, stdout=member.stdin)
    cluster.wait_for_group("invoices", "all are dead", dead_messages=1000)
    page.open("#/jobs?group=invoices&state=dead")
    page.expect("50 dead jobs on this page", "dead (1,000)")
    page.inspect("dead-jobs")


def check_deaths(cluster: Cluster, page: Page) -> None:
    page.open()
    page.expect("all copies in sync")
    # A measured time would depend on the machine's load. So look at the pause that the page asks for.
    page.browser.evaluate("{ const set = setTimeout; window.pauses = []; setTimeout = (it, ms) => (pauses.push(ms), set(it, ms)); 0 }")
    wait_for("the page refreshes once a second", lambda: page.browser.evaluate("pauses.includes(1000)"))
    cluster.nodes[2].kill()
    taken = page.expect("n3 is dead", "n3 died")
    page.expect("lack a copy", "took over", "nothing is lost", "would stop pushes", "broky forget n3")
    events = page.browser.text("#events")
    assert events.split("n3 died")[0].count("took over") == 1, f"one move has several lines: {events}"
    assert page.browser.evaluate("document.querySelectorAll('#ring .lacking').length") > 0
    page.inspect("dead-node")
    cluster.nodes[0].kill()
    page.expect("n1 has not answered")
    print(f"page: a dead node showed after {taken:.1f} s")


def check_token(binary: str, page: Page) -> None:
    """With an access file, the page asks for an admin's token, also on loopback and without TLS."""
    token, viewer = new_user(binary, "viewer", 'subscribe = ["orders.*"]')
    admin, ops = new_user(binary, "ops", "admin = true")
    cluster = Cluster(binary, "--memory", "32MiB", size=1)
    cluster.use_access(f'[anonymous]\npush = ["*"]\n{viewer}{ops}')
    with cluster:
        cluster.push(b"an order\n", "orders.new")
        page.url = f"http://{cluster.admins[0]}/"
        page.open("#/messages?pattern=orders.*")
        page.expect("Log in with the token of an admin", within="#verdict")
        page.log_in(token)
        page.expect("viewer is no admin", within="#verdict")
        assert "an order" not in page.browser.text()
        page.log_in(admin)
        page.expect("an order")


def check_login(binary: str, page: Page) -> None:
    """With TLS, the page shows the cluster only after a login with an admin's token."""
    admin, admin_table = new_user(binary, "ops", "admin = true")
    user, user_table = new_user(binary, "app")
    cluster = Cluster(binary, "--memory", "32MiB", size=1)
    cluster.use_access(admin_table + user_table)
    node, certificates = cluster.nodes[0], cluster.use_tls()
    # An admin port on loopback does not require TLS.
    node.admin_listen = f"0.0.0.0:{port_of(node.admin)}"
    ready = [binary, "status", "--ready", "--admin", node.admin, "--tls-ca", f"{certificates}/ca.pem"]
    node.probe = lambda: subprocess.run(ready, check=False, capture_output=True).returncode == 0
    with cluster:
        # The browser does not know the CA that this check has made.
        page.browser.call("Security.setIgnoreCertificateErrors", ignore=True)
        page.url = f"https://{node.admin}/"
        page.open()
        page.expect("Log in with the token of an admin", within="#verdict")
        page.inspect("login")
        page.log_in(user)
        page.expect("app is no admin", within="#verdict")
        page.log_in(admin)
        page.expect("The node is well", "There are no groups")
        page.browser.click('nav a[data-view="messages"]')
        page.expect("Pattern", within="#messages-view")
        page.search("orders.*")
        page.expect("No message in memory matches")


def check_foreign_name(cluster: Cluster, page: Page) -> None:
    """A page whose name resolves to the node reads nothing, whichever headers its script sets."""
    page.browser.call("Page.navigate", url=f"http://{cluster.admins[0].replace('127.0.0.1', FOREIGN)}/")
    page.expect("the Host header names no host of this node")
    for path in ("/overview", "/metrics", "/readyz"):
        request = f"fetch('{path}', {{headers: {{'accept-language': ''}}}}).then((answer) => answer.status)"
        answer = page.browser.call("Runtime.evaluate", expression=request, awaitPromise=True)
        assert answer["result"].get("value") == 403, f"{path}: {answer}"


def check(cluster: Cluster, page: Page) -> None:
    check_foreign_name(cluster, page)
    page.open()
    page.expect("All 3 nodes are well", "There are no groups")
    assert re.findall(r"\bn\d\b", page.browser.text("#nodes")) == ["n1", "n2", "n3"]
    check_lag(cluster, page)
    check_sessions(cluster, page)
    start_load(cluster)
    page.expect(MARKUP, within="#subscribers")
    if page.screenshots:
        page.screenshots.mkdir(parents=True, exist_ok=True)
        # The charts need some samples.
        time.sleep(30)
    page.inspect("overview")
    check_group(page)
    check_messages(cluster, page)
    check_jobs(cluster, page)
    check_queue(cluster, page)
    check_dead_jobs(cluster, page)
    check_connections(cluster, page)
    check_deaths(cluster, page)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("--screenshots", type=Path)
    arguments = parser.parse_args()
    need_chromium()
    with Cluster(arguments.binary, *FOUR_WORKERS) as cluster:
        page = Page(cluster, arguments.screenshots)
        check(cluster, page)
        check_token(arguments.binary, page)
        check_login(arguments.binary, page)
        problems = page.browser.problems()
        assert not problems, problems
