"""MkDocs hooks for the documentation site.

Pages are written to be read in the repository, so they link to files outside docs/ and to directories. These hooks add
a page for each such target. They also insert the command reference and the scripts that tools/docs.sh downloads.
"""

from __future__ import annotations

import contextlib
import io
import os
import posixpath
import re
from pathlib import Path
from unittest import mock

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.plugins import event_priority
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

from paramserver.cli import codes, entry

ROOT = Path(__file__).resolve().parents[1]
DOCS = ROOT / "docs"
SCRIPTS = ROOT / ".venv-docs/scripts"
LINK = re.compile(r"(?<=\]\()(?![a-z]+:)[^)#\s]+(?=[)#])")
UNSEARCHED = "---\nsearch:\n  exclude: true\n---\n"
COMMANDS_MARK = "<!-- commands -->"


def site_path(path: Path) -> str:
    """The path in the site of a file or directory of the repository."""
    inside = path.is_relative_to(DOCS)
    name = path.relative_to(DOCS).as_posix() if inside else f"repository/{path.relative_to(ROOT).as_posix()}"
    if path.is_dir():
        return posixpath.normpath(f"{name}/README.md")
    name = name.replace("/.", "/dot-")  # MkDocs skips hidden files
    return name if inside or path.suffix in (".md", ".png", ".svg") else f"{name}.md"


def relinked(text: str, source: Path, targets: list[Path]) -> str:
    """The Markdown of `source` with links that work in the site. Appends the link targets to `targets`."""

    def replace(link: re.Match[str]) -> str:
        target = Path(os.path.normpath(source.parent / link[0]))
        if not target.exists() or not target.is_relative_to(ROOT):
            return link[0]  # MkDocs reports it
        targets.append(target / "README.md" if (target / "README.md").exists() else target)
        return posixpath.relpath(site_path(target), posixpath.dirname(site_path(source)) or ".")

    return LINK.sub(replace, text)


def listing(directory: Path) -> str:
    """A page that links to the entries of a directory."""
    lines = [f"# {directory.relative_to(ROOT)}/\n"]
    for path in sorted(directory.iterdir()):
        if not path.name.startswith((".", "__")):
            title = path.read_text().partition("\n")[0].lstrip("# ") if path.suffix == ".md" else f"`{path.name}`"
            lines.append(f"- [{title}]({path.name})")
    return "\n".join(lines)


def added_file(path: Path, config: MkDocsConfig, targets: list[Path]) -> File:
    if path.is_dir():
        text = UNSEARCHED + relinked(listing(path), path / "README.md", targets)
    elif path.suffix == ".md":
        text = relinked(path.read_text(), path, targets)
    elif path.suffix in (".png", ".svg"):
        return File.generated(config, site_path(path), abs_src_path=str(path))
    else:
        text = f"{UNSEARCHED}# `{path.relative_to(ROOT)}`\n\n``````{path.suffix[1:]}\n{path.read_text()}\n``````\n"
    return File.generated(config, site_path(path), content=text)


def command_reference() -> str:
    """The `--help` output of every command, without the exit codes that all of them share."""
    sections = []
    for command in entry.COMMANDS:
        with mock.patch.dict(os.environ, COLUMNS="100"), contextlib.redirect_stdout(io.StringIO()) as printed:
            code = entry.dispatch([*command.name.split(), "--help"])
        if code != codes.OK:
            raise RuntimeError(f"paramserver {command.name} --help exited with {code}")
        text = printed.getvalue().replace(codes.TABLE.strip(), "").strip()
        sections.append(f"## paramserver {command.name}\n\n```text\n{text}\n```\n")
    return "\n".join(sections)


@event_priority(50)  # before the offline plugin, which otherwise adds the CDN's copy
def on_config(config: MkDocsConfig) -> None:
    if (SCRIPTS / "iframe-worker.js").exists():
        config.extra["polyfills"] = ["assets/iframe-worker.js"]


@event_priority(50)
def on_files(files: Files, config: MkDocsConfig) -> Files:
    targets: list[Path] = []
    for file in files.documentation_pages():
        text = relinked(file.content_string, DOCS / file.src_uri, targets)
        file.content_string = text.replace(COMMANDS_MARK, command_reference()) if COMMANDS_MARK in text else text
    while targets:
        target = targets.pop()
        if files.get_file_from_path(site_path(target)) is None:
            files.append(added_file(target, config, targets))
    for script in SCRIPTS.glob("*.js"):
        files.append(File.generated(config, f"assets/{script.name}", abs_src_path=str(script)))
    return files


def on_page_content(html: str, page: Page, config: MkDocsConfig, files: Files) -> str:
    """Load Mermaid only on pages with a diagram, because the script is large."""
    if 'class="mermaid"' in html and (SCRIPTS / "mermaid.js").exists():
        return f'{html}<script src="{get_relative_url("assets/mermaid.js", page.url)}"></script>'
    return html
