"""MkDocs hooks that build the site from the same Markdown that is read in the repository."""

import posixpath
import re
from collections.abc import Iterator
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.structure.files import File, Files

ROOT = Path(__file__).resolve().parent.parent
HOME = "README.md"
INDEX = "docs/README.md"
# Captures the text and the path of a link that has no URL scheme.
RELATIVE_LINK = re.compile(r"\[([^\]]*)\]\(([^)#:\s]+)(?:#[^)]*)?\)")


def on_config(config: MkDocsConfig) -> MkDocsConfig:
    """Builds the navigation from the index: each heading is a section, and each link below it a page."""
    config["nav"] = [{"Overview": HOME}, {"Manual": INDEX}]
    for section in read(INDEX).split("\n## ")[1:]:
        heading, body = section.split("\n", 1)
        pages = [{text.replace("`", ""): path} for text, path in find_links(INDEX, body)]
        config["nav"].append({heading: pages})
    return config


def on_files(files: Files, config: MkDocsConfig) -> Files:
    """Publishes every file that links reach from the home page, under its path in the repository.

    MkDocs would publish only docs/, but the manual also links to examples and to top-level pages.
    """
    reached, pending = set(), [HOME]
    while pending:
        path = pending.pop()
        # MkDocs reports the links to files that are skipped here.
        if path in reached or path.startswith(("../", "/")) or not (ROOT / path).is_file():
            continue
        reached.add(path)
        if path.endswith(".md"):
            pending += [target for _, target in find_links(path, read(path))]
    theme = [file for file in files if not Path(file.abs_src_path).is_relative_to(config["docs_dir"])]
    content = [File(path, str(ROOT), config["site_dir"], config["use_directory_urls"]) for path in sorted(reached)]
    return Files(theme + content)


def on_page_content(html: str, **_: object) -> str:
    """Removes the backslash of an escaped bar from code in a table cell, as GitHub does."""
    return re.sub(r"<td>.*?</td>", lambda cell: cell[0].replace("\\|", "|"), html)


def read(path: str) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


def find_links(page: str, markdown: str) -> Iterator[tuple[str, str]]:
    """Yields the text of each relative link, and its target as a path from the repository root."""
    for text, target in RELATIVE_LINK.findall(markdown):
        yield text, posixpath.normpath(posixpath.join(posixpath.dirname(page), target))
