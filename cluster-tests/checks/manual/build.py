"""Builds the manual as a site with search, in target/site. Checks the links of all Markdown files, and those of the site.

    scripts/manual/build

Needs mdbook; `.ci/run manual` installs it. mdBook reads only one folder, but the pages link to files all over the repository. So
this script collects the pages of docs/SUMMARY.md, and makes a page of each other file or folder that they link to.
Links to other hosts are not followed.
"""

from __future__ import annotations

import argparse
import os
import re
import shutil
import subprocess
import sys
import tempfile
from collections import Counter
from collections.abc import Iterator
from functools import cache
from html.parser import HTMLParser
from pathlib import Path
from urllib.parse import unquote, urlsplit

from checks.nodes import ROOT

HERE = Path(__file__).resolve().parent
SITE = ROOT / "target/site"
SUMMARY = ROOT / "docs/SUMMARY.md"
UNLISTED = {SUMMARY, ROOT / "docs/PLAN.md"}
PICTURES = {".svg", ".png"}
FENCE = r"^ *(?P<fence>`{3,})(?s:.*?)^ *(?P=fence)$"
# Code matches first and without a `target`, so that text in code is no link.
LINK = re.compile(rf"{FENCE}|(?P<ticks>`+)(?s:.+?)(?P=ticks)|(?P<before>\]\(|^\[[^]^]+\]: +)(?P<target>[^)\s]+)", re.MULTILINE)


def main() -> None:
    argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter).parse_args()
    mdbook = shutil.which("mdbook") or shutil.which(ROOT / "target/tools/mdbook/bin/mdbook")
    if not mdbook:
        print("build: the program mdbook is missing: run .ci/run manual", file=sys.stderr)
        sys.exit(69)
    report("links of the Markdown files", list(markdown_faults()))
    with tempfile.TemporaryDirectory() as folder:
        for name in ("book.toml", "site.css"):
            shutil.copy(HERE / name, folder)
        collect(Path(folder) / "src")
        done = subprocess.run([mdbook, "build", folder, "--dest-dir", SITE], capture_output=True, text=True, check=False)
    # mdBook only warns of a word such as <NAME>, which a browser would hide.
    report("mdbook", [done.stderr] if done.returncode or "WARN" in done.stderr else [])
    report("links of target/site/index.html and its pages", list(site_faults()))


def report(step: str, faults: list[str]) -> None:
    if faults:
        sys.exit("\n".join([f"FAILED  {step}", *faults]))
    print(f"ok      {step}", flush=True)


@cache
def repository() -> set[Path]:
    """The files and folders that a clone would have after `git add`."""
    names = subprocess.check_output(["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"], cwd=ROOT, text=True)
    files = [Path(name) for name in names.split("\0") if (ROOT / name).is_file()]
    return {ROOT / path for file in files for path in (file, *file.parents)}


def resolve(page: Path, target: str) -> tuple[Path, str]:
    """The file and the anchor of a link."""
    url = urlsplit(target)
    return Path(os.path.normpath(page.parent / unquote(url.path))) if url.path else page, unquote(url.fragment)


def is_local(target: str | None) -> bool:
    return target is not None and not urlsplit(target).scheme


def links_of(text: str) -> list[str]:
    return [found["target"] for found in LINK.finditer(text) if is_local(found["target"])]


def chapters() -> list[Path]:
    return [resolve(SUMMARY, target)[0] for target in links_of(SUMMARY.read_text())]


def markdown_faults() -> Iterator[str]:
    listed = {*chapters(), *UNLISTED}
    for page in sorted(path for path in repository() if path.suffix == ".md"):
        if SUMMARY.parent in page.parents and page not in listed:
            yield f"{page.relative_to(ROOT)}: docs/SUMMARY.md lacks this page"
        for target in links_of(page.read_text()):
            file, anchor = resolve(page, target)
            if file not in repository():
                yield f"{page.relative_to(ROOT)}: {target}: no such file"
            elif anchor and (file.suffix != ".md" or anchor not in anchors_of(file)):
                yield f"{page.relative_to(ROOT)}: {target}: no such heading"


@cache
def anchors_of(page: Path) -> set[str]:
    """The anchors that GitHub gives to the headings of a page."""
    headings = re.findall(r"^#+ +(.*)", re.sub(FENCE, "", page.read_text(), flags=re.MULTILINE), re.MULTILINE)
    names = Counter(re.sub(r"\]\(.*?\)|[^\w -]", "", heading.strip().lower()).replace(" ", "-") for heading in headings)
    return {f"{name}-{number}" if number else name for name, count in names.items() for number in range(count)}


def collect(book: Path) -> None:
    """Writes the sources of the book: the chapters, and everything that their links reach."""
    listed = chapters()
    paths = [SUMMARY, *listed]
    for path in paths:  # grows in the loop
        copy = book / place_of(path)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if path.suffix in PICTURES:
            shutil.copy(path, copy)
            continue
        text = markdown_of(path)
        paths += sorted({resolve(path, target)[0] for target in links_of(text)} - set(paths))
        copy.write_text(relink(text, path, place_of(path).parent))
    others = sorted(path for path in paths if path not in listed and path.suffix not in PICTURES)
    entries = "".join(f"  - [`{path.relative_to(ROOT)}`]({place_of(path)})\n" for path in others)
    (book / "SUMMARY.md").write_text(f"{relink(SUMMARY.read_text(), SUMMARY, Path())}- [Linked files]()\n{entries}")


def place_of(path: Path) -> Path:
    """The path of a file or folder in the sources of the book."""
    place = path.relative_to(ROOT)
    if path.suffix in {".md", *PICTURES}:
        return place.with_name({"README.md": "index.md", "SUMMARY.md": "contents.md"}.get(path.name, path.name))
    return Path(f"files/{place}.md")


def markdown_of(path: Path) -> str:
    if path.suffix == ".md":
        return path.read_text()
    title = f"# `{path.relative_to(ROOT)}`\n\n"
    if path.is_dir():
        return title + "".join(f"- [`{it.name}`]({path.name}/{it.name})\n" for it in sorted(repository()) if it.parent == path)
    return f"{title}`````{path.suffix[1:] or 'text'}\n{path.read_text(errors='replace').rstrip()}\n`````\n"


def relink(text: str, page: Path, folder: Path) -> str:
    """Changes the links of a page, so that they work from this folder of the book."""

    def change(found: re.Match[str]) -> str:
        if not is_local(found["target"]):
            return found[0]
        file, anchor = resolve(page, found["target"])
        return found["before"] + os.path.relpath(place_of(file), folder) + (f"#{anchor}" if anchor else "")

    return LINK.sub(change, text)


class BuiltPage(HTMLParser):
    """The anchors and the local links of an HTML file."""

    def __init__(self, path: Path) -> None:
        super().__init__()
        self.anchors: set[str] = set()
        self.links: set[str] = set()
        self.feed(path.read_text())

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        for name, value in attrs:
            if value and name == "id":
                self.anchors.add(value)
            if value and name in ("href", "src") and tag != "base" and is_local(value):
                self.links.add(value)


def site_faults() -> Iterator[str]:
    pages = {path: BuiltPage(path) for path in sorted(SITE.rglob("*.html"))}
    for path, page in pages.items():
        for target in sorted(page.links):
            file, anchor = resolve(path, target)
            if SITE not in file.parents or not file.is_file():
                yield f"{path.relative_to(ROOT)}: {target}: no such file"
            elif anchor and (file not in pages or anchor not in pages[file].anchors):
                yield f"{path.relative_to(ROOT)}: {target}: no such anchor"
    if not any(SITE.glob("searchindex*.js")):
        yield "the site has no index for its search"
