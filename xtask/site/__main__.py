"""Builds the manual as a website, and checks its links: `cargo xtask site`.

    docs/README.md, docs/decisions/README.md ──> sidebar ──┐
    pages and images ──> copies with adjusted links ───────┴─> mdBook ──> OUTPUT/book ──> lychee

The pages are written for GitHub, so their links are paths in the repository. A link to a file that is not part of the
site leads to that file in the release's tag. While Cargo.toml has no `repository`, it leads to the file in this clone.
"""

import argparse
import os
import re
import shutil
import subprocess
import sys
import tomllib
from pathlib import Path

HERE = Path(__file__).resolve().parent
ROOT = HERE.parent.parent
DOCS = ROOT / "docs"
INDEX = DOCS / "README.md"
DECISIONS = DOCS / "decisions" / "README.md"
IMAGE_SUFFIXES = (".png", ".svg")

INDEX_ENTRY = re.compile(r"^- \[(.+?)\]\((.+?\.md)\)", re.MULTILINE)
DECISION_ROW = re.compile(r"^\| \[(\d+)\]\((.+?\.md)\) \| (.+) \|$", re.MULTILINE)
# The end of an inline link or image: its path, and its anchor if it has one.
LINK = re.compile(r"\]\(([^\s#():]+)(#[^\s()]*)?\)")


def site_path(file: Path) -> Path:
    """Returns a file's path in the site. A page from outside `docs` keeps its path in the repository."""
    path = file.relative_to(DOCS if file.is_relative_to(DOCS) else ROOT)
    return path.with_name("index.md") if path.name == "README.md" else path


def sidebar() -> tuple[str, list[Path]]:
    """Returns mdBook's SUMMARY.md with the groups of the index, and the pages that it lists."""
    lines: list[str] = []
    pages: list[Path] = []

    def add_page(prefix: str, title: str, page: Path) -> None:
        lines.append(f"{prefix}[{title}]({site_path(page)})")
        pages.append(page)

    add_page("", "Overview", INDEX)
    for section in INDEX.read_text().split("\n## ")[1:]:
        entries = INDEX_ENTRY.findall(section)
        if entries:
            lines.append(f"\n# {section.splitlines()[0]}\n")
        for title, link in entries:
            page = (DOCS / link).resolve()
            add_page("- ", title, page)
            if page == DECISIONS:
                for number, name, subject in sorted(DECISION_ROW.findall(page.read_text())):
                    add_page("  - ", f"{number}: {subject}", page.with_name(name))
    return "\n".join(lines) + "\n", pages


def check_sidebar(pages: list[Path]) -> str:
    """Reports pages that no index lists, and index entries without a page."""
    unlisted = sorted(set(DOCS.rglob("*.md")) - set(pages))
    errors = [f"{page.relative_to(ROOT)} is not listed in the README.md of its directory" for page in unlisted]
    errors += [f"{page.relative_to(ROOT)} is listed, but does not exist" for page in pages if not page.exists()]
    return "\n".join(errors)


def adjust_links(page: Path, site_files: list[Path], source_url: str) -> str:
    """Returns the text of a page, with links that work on the site."""
    def adjust(link: re.Match[str]) -> str:
        target = (page.parent / link[1]).resolve()
        if target in site_files:
            url = os.path.relpath(site_path(target), site_path(page).parent)
        elif target.exists() and target.is_relative_to(ROOT):
            url = f"{source_url}/{target.relative_to(ROOT)}"
        else:
            # This is either code that resembles a link, or a broken link that lychee will report.
            return link[0]
        return f"]({url}{link[2] or ''})"

    return LINK.sub(adjust, page.read_text())


def copy_sources(output: Path, summary: str, pages: list[Path], source_url: str) -> None:
    """Writes mdBook's input to `output`."""
    images = [file for file in DOCS.rglob("*") if file.suffix in IMAGE_SUFFIXES]
    site_files = pages + images
    for file in site_files:
        copy = output / "src" / site_path(file)
        copy.parent.mkdir(parents=True, exist_ok=True)
        if file in images:
            shutil.copy(file, copy)
        else:
            copy.write_text(adjust_links(file, site_files, source_url))
    (output / "src" / "SUMMARY.md").write_text(summary)
    for name in ("book.toml", "style.css"):
        shutil.copy(HERE / name, output)


def run(*command: str | Path, **environment: str) -> tuple[bool, str]:
    """Returns whether a command succeeded, and its output."""
    result = subprocess.run(command, env=os.environ | environment, check=False, text=True,
                            stdout=subprocess.PIPE, stderr=subprocess.STDOUT)
    return result.returncode == 0, result.stdout


def build(mdbook: Path, output: Path, repository: str) -> str:
    """Runs mdBook, and returns its errors. A warning is an error, because it means that some text is not displayed."""
    settings = {"MDBOOK_OUTPUT__HTML__GIT_REPOSITORY_URL": repository} if repository else {}
    succeeded, messages = run(mdbook, "build", output, MDBOOK_LOG="warn", **settings)
    return messages or ("" if succeeded else "mdBook failed without a message")


def check_links(lychee: Path, book: Path) -> str:
    """Reports broken links and anchors in the built site. Links to other sites are not followed."""
    options = ("--offline", "--include-fragments", "--no-progress", "--no-ignore")
    succeeded, report = run(lychee, *options, *sorted(book.rglob("*.html")))
    return "" if succeeded else report or "lychee failed without a message"


def exit_on_errors(step: str, errors: str) -> None:
    """Prints the result of a step, and exits if it failed."""
    if errors:
        sys.exit(f"FAIL {step}\n{errors}")
    print(f"ok   {step}", flush=True)


def main() -> None:
    """Builds and checks the site."""
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    for name in ("--mdbook", "--lychee", "--output"):
        parser.add_argument(name, type=Path, required=True)
    args = parser.parse_args()
    package = tomllib.loads((ROOT / "Cargo.toml").read_text())["workspace"]["package"]
    repository = package["repository"]
    source_url = f"{repository}/blob/v{package['version']}" if repository else ROOT.as_uri()

    summary, pages = sidebar()
    exit_on_errors("sidebar", check_sidebar(pages))
    shutil.rmtree(args.output / "src", ignore_errors=True)
    copy_sources(args.output, summary, pages, source_url)
    exit_on_errors("build", build(args.mdbook, args.output, repository))
    exit_on_errors("links", check_links(args.lychee, args.output / "book"))
    print(f"the site starts at {args.output / 'book' / 'index.html'}")
    print("3 passed, 0 failed")


if __name__ == "__main__":
    main()
