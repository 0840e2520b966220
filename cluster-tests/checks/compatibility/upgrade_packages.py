"""Programs on the packages for TypeScript and Go that run through a rolling upgrade."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from checks.clients.language_load import Load
from checks.clients.languages import Driver, install_go, install_typescript
from checks.nodes import ROOT, Cluster, released_source

PAUSE_SECONDS = 0.5  # between two calls of one kind. The old nodes may be built without optimization


def install_packages(folder: Path, release: str) -> dict[str, list[str]]:
    """Installs the packages of a release and of today, each with the driver of its time. Returns the commands of the drivers."""
    sources = {"old": released_source(release), "new": ROOT}
    with ThreadPoolExecutor() as pool:
        installing = {f"{age}-{language}": pool.submit(install, folder / f"{age}-{language}", source)
                      for age, source in sources.items() for language, install in (("typescript", install_typescript), ("go", install_go))}
    return {name: command.result() for name, command in installing.items()}


class Programs:
    """Each package has a producer, a subscriber, a worker and a counter. They know all nodes, and leave a node that stops."""

    def __init__(self, cluster: Cluster, commands: dict[str, list[str]]) -> None:
        drivers = [Driver(cluster, name, command) for name, command in commands.items()]
        with ThreadPoolExecutor(len(drivers)) as pool:
            self.loads = list(pool.map(lambda driver: Load(cluster, driver, PAUSE_SECONDS), drivers))
        self.wait_for_progress()

    def use(self, n: int) -> None:
        self.wait_for_progress()

    def wait_for_progress(self) -> None:
        with ThreadPoolExecutor(len(self.loads)) as pool:
            list(pool.map(Load.wait_for_progress, self.loads))

    def check(self) -> str:
        counts = ", ".join(f"{load.finish()} of {load.client.driver.language}" for load in self.loads)
        return f"all messages and jobs of the packages arrived: {counts}"
