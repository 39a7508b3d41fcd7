"""Opens a page in a headless Chromium."""

import itertools
import subprocess
import tempfile
from html.parser import HTMLParser

from benchmarks.peers import isolation


def run(url: str, *flags: str) -> str:
    """Let the page's script run for half a second after its requests, and return the browser's output."""
    isolation.require("Chromium")
    with tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as profile:
        # Chromium's sandbox does not start as root, and the browser opens only our own page.
        command = ["chromium", "--headless", "--no-sandbox", "--no-proxy-server", f"--user-data-dir={profile}"]
        command += ["--disable-gpu", "--hide-scrollbars", "--virtual-time-budget=500", *flags, url]
        return subprocess.run(command, capture_output=True, text=True, check=True).stdout


class Page(HTMLParser):
    """The document after its script has run. `elements` has each tag with its attributes, and `texts` the text."""

    def __init__(self, url: str) -> None:
        super().__init__()
        self.elements: list[tuple[str, dict[str, str | None]]] = []
        self.texts: list[str] = []
        self.feed(run(url, "--dump-dom").partition("<main>")[2].partition("</main>")[0])

    def handle_starttag(self, tag: str, attrs: list[tuple[str, str | None]]) -> None:
        self.elements.append((tag, dict(attrs)))

    def handle_data(self, data: str) -> None:
        self.texts.append(data)

    def attributes(self, tag: str, name: str) -> list[str | None]:
        return [attributes.get(name) for kind, attributes in self.elements if kind == tag]

    def rows_of(self, table: str) -> list[str | None]:
        """Return the class of each row of the table that has this class."""
        following = self.elements[self.elements.index(("table", {"class": table})) + 1 :]
        inside = itertools.takewhile(lambda element: element[0] != "table", following)
        return [attributes.get("class") for kind, attributes in inside if kind == "tr"]
