"""Follows the tutorial and each page in docs/recipes as a reader does, and uses the shop of examples/orders.

It also follows docs/typescript.md and docs/go.md to the end of their first section.
Each page gets a fresh bash, in a folder with copies of examples/ and clients/. When its prose has `broky serve`, it also gets a node.
Each page runs twice, the second time with the files and the saved data of the first.

- A block after "Save this as `NAME`:" becomes that file.
- An `sh` block is pasted. Each command must succeed, and no program may print a traceback.
- A `text` block has lines that must appear in this order since the last `sh` block began. `...` is any text.
  After "page shows:", the lines must appear in Chromium instead. It first opens the <http://127.0.0.1..> of that paragraph, if any.
- Each other block must be a part of a file in examples/ that the page names.

Stand-ins for cargo and pip accept the tutorial's installation and `pip install pyjwt`, and do nothing. The pages use the loopback
ports 7400 to 7499, and the shop 7500 to 7509. Exit status: 0, 1 after a failure, 69 without a tool, 75 when a port is taken.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import signal
import subprocess
import sys
import threading
import time
from contextlib import ExitStack
from functools import partial
from pathlib import Path

from checks.clients.languages import GO_VARIABLES
from checks.manual.blocks import Block, BlockError, Shell, blocks_of, check_output, taken_ports
from checks.nodes import Processes, Server, get, post, wait_for
from checks.script import ROOT, need_package, need_tool, need_wheel, new_parser, run_part, unpack_wheel
from checks.web.browser import Browser, need_chromium

CLIENT_PAGES = (ROOT / "docs/typescript.md", ROOT / "docs/go.md")
PAGE_PORTS = range(7400, 7500)
SHOP_PORTS = range(7500, 7510)
SHOP = f"127.0.0.1:{SHOP_PORTS[0]}"
STAND_IN = """case "${0##*/} $*" in
    "cargo build --release" | "pip install ./python" | "pip install pyjwt") ;;
    *) echo "scripts/check recipes cannot stand in for: ${0##*/} $*" >&2; exit 1 ;;
esac"""


def install(folder: Path, binary: str, wheel: Path) -> dict[str, str]:
    """Provides the programs and the package of a reader. Returns the variables that select them."""
    programs = folder / "bin"
    programs.mkdir()
    (programs / "broky").symlink_to(binary)
    for name, script in {"cargo": STAND_IN, "pip": STAND_IN, "python3": f'exec {shlex.quote(sys.executable)} "$@"'}.items():
        (programs / name).write_text(f"#!/bin/sh\n{script}\n")
        (programs / name).chmod(0o755)
    return {"PATH": f"{programs}:{os.environ['PATH']}", "PYTHONPATH": unpack_wheel(wheel, folder / "package"), "no_proxy": "127.0.0.1",
            **GO_VARIABLES, "TMPDIR": str(folder)}


def visit(browser: Browser, url: str) -> None:
    browser.evaluate("window.isOld = true")
    wait_for(f"{url} loads", lambda: "errorText" not in browser.call("Page.navigate", url=url), pause=0.2)
    wait_for(f"{url} replaces the previous page", lambda: not browser.evaluate("window.isOld"))


class Reader:
    """Follows the blocks of one page."""

    def __init__(self, page: str, shell: Shell, browser: Browser) -> None:
        self.page = page
        self.shell = shell
        self.browser = browser
        self.commands = ""  # the last `sh` block
        self.output_start = 0

    def follow(self, block: Block) -> None:
        if name := re.search(r"Save this as `([\w.-]+)`:$", block.introduction):
            (self.shell.folder() / name[1]).write_text(block.text)
        elif block.language == "sh":
            self.paste(block.text)
        elif block.language == "text":
            self.expect(block)
        else:
            files = [ROOT / path for path in re.findall(r"examples/[\w/]+\.\w+", self.page)]
            if not any(" ".join(block.text.split()) in " ".join(file.read_text().split()) for file in files):
                raise BlockError("the block does not follow 'Save this as `NAME`:', and is in no example that the page names")
        self.check_health()

    def paste(self, commands: str) -> None:
        self.commands = commands
        self.output_start = len(self.shell.output)
        self.shell.run(commands)

    def expect(self, block: Block) -> None:
        is_in_browser = block.introduction.endswith("page shows:")
        if is_in_browser and (url := re.search(r"<(http://127\.0\.0\.1:\d+(/\S*)?)>", block.introduction)):
            visit(self.browser, url[1])
        deadline = time.monotonic() + self.shell.block_seconds
        while True:
            self.check_health()
            try:
                check_output(block.text, self.browser.text() if is_in_browser else self.shell.output[self.output_start:])
                return
            except BlockError:
                if time.monotonic() > deadline:
                    raise
            time.sleep(0.05)
            # Unlike a reader, this script can list jobs before the worker's last settlement has arrived.
            if re.fullmatch(r"broky jobs \w+( --state \w+| --counts)?\n", self.commands):
                self.paste(self.commands)

    def check_health(self) -> None:
        if re.search(r"failed with \d+: |^Traceback |^SyntaxError", self.shell.output, re.MULTILINE):
            raise BlockError(f"a command failed:\n{self.shell.output}")
        if problems := self.browser.problems():
            raise BlockError(f"the browser reports {problems}")


def recipe_of(path: Path) -> str:
    """The text to follow. In the page of a client, it ends with the first section."""
    page = path.read_text()
    if path.resolve() not in CLIENT_PAGES:
        return page
    introduction, first_section, *_ = page.split("\n## ")
    return f"{introduction}\n## {first_section}"


def start_node(owner: Processes, variables: dict[str, str]) -> Server:
    """Runs plain `broky serve`. Its data directory is the one that the commands of a page would use."""
    command = ["env", "-i", f"PATH={variables['PATH']}", f"XDG_STATE_HOME={owner.folder / 'state'}", "broky", "serve"]
    return owner.serve("node", command, lambda: get("127.0.0.1:7402", "/readyz") is not None)


def check_page(path: Path, variables: dict[str, str], browser: Browser, seconds: float, is_verbose: bool) -> str:
    page = recipe_of(path)
    blocks = blocks_of(page)
    assert any(block.language == "text" for block in blocks), "the page shows no expected output"
    with Processes() as owner:
        for folder in ("examples", "clients"):
            shutil.copytree(ROOT / folder, owner.folder / folder)
        for run in ("first", "second"):
            wait_for("the previous run frees its ports", lambda: not taken_ports(PAGE_PORTS))
            node = start_node(owner, variables) if "`broky serve`" in page else None
            shell = Shell(owner.folder, variables, seconds)
            reader = Reader(page, shell, browser)
            try:
                for block in blocks:
                    reader.follow(block)
            except BlockError as error:
                raise BlockError(f"line {block.line}, in the {run} run: {error}") from None
            finally:
                shell.end()
            if node:
                node.stop()
            if is_verbose:
                print(shell.output)
            visit(browser, "about:blank")
            browser.events.clear()
    return f"{len(blocks)} blocks"


class Shop:
    """The example, and a customer's browser."""

    def __init__(self, owner: Processes, variables: dict[str, str], seconds: float) -> None:
        self.seconds = seconds
        self.files = owner.folder / "files"
        self.files.mkdir()
        self.log = owner.folder / "shop.log"
        self.command = shlex.split(blocks_of((ROOT / "examples/orders/README.md").read_text())[0].text)
        self.variables = {**variables, "TMPDIR": str(self.files)}
        self.browser = Browser(owner)
        with self.log.open("wb") as log:
            self.process = owner.spawn(self.command, cwd=ROOT, env=self.variables, stdout=log, stderr=log)

    def check(self, shots: Path | None) -> str:
        wait_for("the shop opens", lambda: "Ctrl-C" in self.log.read_text() or self.process.poll() is not None, 90)
        assert self.process.poll() is None, self.log.read_text()
        self.order_and_kill()
        if shots:
            for width in (1280, 400):
                for scheme in ("light", "dark"):
                    self.browser.screenshot(shots / f"orders-{width}-{scheme}.png", width, 800, scheme)
        self.separate_customers()
        assert not self.browser.problems(), self.browser.problems()
        second = subprocess.run(self.command, cwd=ROOT, env=self.variables, capture_output=True, text=True, check=False, timeout=60)
        assert second.returncode == 1 and f"cannot use port {SHOP_PORTS[0]}" in second.stderr, second
        wait_for("the node restarts", lambda: "runs again" in self.log.read_text())
        self.interrupt()
        return "retries and reminders survived the death of the page's node, customers were separate, and Ctrl-C left nothing"

    def order_and_kill(self) -> None:
        self.open()
        lamp = self.order("lamp")
        piano = self.order("piano")
        chair = self.order("chair")
        self.expect(lamp, "the bank timed out")
        requests = [event["params"]["request"]["url"] for event in self.browser.events if event.get("method") == "Network.requestWillBeSent"]
        server = [url for url in requests if "/v1/subscribe" in url][-1].partition("/v1/")[0]
        node = f"n{json.loads(get(SHOP, '/cluster.json') or '')['servers'].index(server) + 1}"
        os.kill(int(re.findall(rf"kill -9 (\d+) +# {node}", self.log.read_text())[0]), signal.SIGKILL)
        self.expect(f"#{node}", "dead")
        self.expect(chair, "Ready to collect")
        self.browser.click(f"{chair} button")
        self.expect(chair, "Collected")
        self.expect(f"{piano} .badge", "failed")
        self.expect(lamp, "Reminder")
        steps = self.browser.evaluate(f'[...document.querySelectorAll("{lamp} li")].map((it) => it.dataset.state)')
        assert steps == ["placed", "retry", "paid", "ready", "reminded"], steps
        assert "Reminder" not in self.browser.text(f"{chair} ol").partition("Collected")[2], "a collected order got its reminder"
        assert not self.browser.text("#error"), self.browser.text("#error")
        self.open()
        self.expect(lamp, "Reminder")
        self.browser.click("#read-all")
        self.expect("#refusal", "DENIED")

    def separate_customers(self) -> None:
        number = self.numbers().pop()
        assert post(SHOP, f"/collect/{number}", X_Session="another")[0] == 409
        self.browser.evaluate("sessionStorage.clear()")
        self.open()
        self.expect(self.order("chair"), "Paid")
        assert len(self.numbers()) == 1, self.browser.text()

    def interrupt(self) -> None:
        children = Path(f"/proc/{self.process.pid}/task/{self.process.pid}/children").read_text().split()
        self.process.send_signal(signal.SIGINT)
        assert self.process.wait(60) == 0 and "Traceback" not in self.log.read_text(), self.log.read_text()
        assert len(children) == 5 and not any(Path("/proc", pid).exists() for pid in children), children
        assert not any(self.files.iterdir()), "the shop leaves files behind"

    def open(self) -> None:
        visit(self.browser, f"http://{SHOP}")
        self.expect("#state", "live")

    def order(self, item: str) -> str:
        """Orders an item, and returns the selector of the order."""
        before = self.numbers()
        self.browser.click(f"[data-item={item}]")
        wait_for(f"the page shows the {item}", lambda: self.numbers() - before, self.seconds)
        return f"[id='{(self.numbers() - before).pop()}']"

    def numbers(self) -> set[str]:
        return set(self.browser.evaluate("[...document.querySelectorAll('article')].map((it) => it.id)"))

    def expect(self, selector: str, text: str) -> None:
        wait_for(f"{selector} shows {text!r}", lambda: text in self.browser.text(selector), self.seconds,
                 explain=lambda: f"\n{self.browser.text()}\n{self.log.read_text()}")

    def end(self) -> None:
        """Lets the shop end its children, which SIGKILL would leave behind."""
        self.process.terminate()
        self.process.wait(60)


def main() -> None:
    parser = new_parser(__doc__)
    parser.add_argument("pages", nargs="*", type=Path, help="check only these pages, without the shop")
    parser.add_argument("--wheel", type=need_wheel, required=True, help="the Python package")
    parser.add_argument("--seconds", type=float, default=60, help="the deadline of each block")
    parser.add_argument("--shots", type=Path, help="an existing folder for screenshots of the shop")
    parser.add_argument("--verbose", action="store_true", help="print the terminal of each page")
    options = parser.parse_args()
    need_chromium()
    for tool, package in {"curl": None, "openssl": None, "node": "nodejs", "go": "golang-go"}.items():
        need_tool(tool, package)
    need_package("pyjwt", "jwt")
    if taken := taken_ports([*PAGE_PORTS, *SHOP_PORTS]):
        print(f"recipes: other processes use the ports {taken}, which the pages need", file=sys.stderr)
        sys.exit(75)
    with ExitStack() as cleanup:
        owner = cleanup.enter_context(Processes())
        variables = install(owner.folder, options.binary, options.wheel)
        shopping = None
        if not options.pages:
            # The shop mostly waits, so it runs beside the pages.
            shop = Shop(cleanup.enter_context(Processes()), variables, options.seconds)
            cleanup.callback(shop.end)
            check_shop = partial(shop.check, options.shots)
            shopping = threading.Thread(target=run_part, args=("examples/orders", check_shop), daemon=True)
            shopping.start()
        browser = Browser(owner)
        for path in options.pages or [ROOT / "docs/tutorial.md", *sorted((ROOT / "docs/recipes").rglob("*.md")), *CLIENT_PAGES]:
            run_part(path.name, partial(check_page, path, variables, browser, options.seconds, options.verbose))
            visit(browser, "about:blank")
            browser.events.clear()
        if shopping:
            shopping.join()
