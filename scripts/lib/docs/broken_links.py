"""Finds references to missing files, headings and Rust names in all Markdown files. Run it with scripts/docs.

usage: broken_links.py [DIR]

With DIR, checks the links of the installed documents in this directory instead. They must not lead out of it.
"""

import pathlib
import re
import subprocess
import sys

from pages import ROOT, read

# A relative link. It may follow a name that the linked file defines, as in "`Client` in [lib.rs](lib.rs)".
LINK = re.compile(r"(?:(\w+)[^\w`\s]*`\s+(?:in\s+|\()\[[^]]*)?\]\((?!\w+:)([^)#\s]*)(?:#([^)\s]+))?")
# A path in backticks, relative to the document or to the root.
PATH = re.compile(r"`((?:src|tests|examples|benches|jepsen|scripts|proto)/[^`\s]*)")


def anchors(text):
    headings = re.findall(r"^#+ +(.*)", text, re.M)
    return [re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-")) for heading in headings]


def broken_links(page, top):
    for name, path, anchor in LINK.findall(read(page)):
        target = page.parent / path if path else page
        if not target.exists():
            yield f"{path} does not exist"
        elif not target.resolve().is_relative_to(top):
            yield f"{path} is outside of {top}"
        elif anchor and target.is_file() and anchor not in anchors(read(target)):
            yield f"the heading {path}#{anchor} does not exist"
        elif name and target.suffix == ".rs" and not re.search(rf"\b{name}\b", read(target)):
            yield f"{path} does not contain `{name}`"


def missing_paths(page):
    for path in PATH.findall(read(page)):
        if not (page.parent / path).exists() and not (ROOT / path).exists():
            yield f"{path} does not exist"


def repository_problems():
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard", "*.md"]
    for name in subprocess.check_output(command, cwd=ROOT, text=True).splitlines():
        page = ROOT / name
        if page.exists():
            yield from (f"{name}: {problem}" for problem in [*broken_links(page, ROOT), *missing_paths(page)])


def installed_problems(directory):
    top = pathlib.Path(directory).resolve()
    if not (top / "README.md").exists():
        yield f"{top} has no README.md"
    for page in sorted(top.rglob("*.md")):
        yield from (f"{page.relative_to(top)}: {problem}" for problem in broken_links(page, top))


problems = installed_problems(sys.argv[1]) if sys.argv[1:] else repository_problems()
sys.exit("\n".join(f"error: {problem}" for problem in problems) or None)
