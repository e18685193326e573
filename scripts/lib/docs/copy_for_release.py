"""Copies the documents that a release contains. Run it with scripts/release pack.

usage: copy_for_release.py OUT_DIR

A link to a file that is not copied, such as source code, then leads to this commit on the repository's website.
"""

import pathlib
import posixpath
import re
import shutil
import subprocess
import sys

from pages import ROOT, read

SHIPPED = ["README.md", "CHANGELOG.md", "SECURITY.md", "LICENSE", "docs", "examples/deploy", "jepsen/README.md", "proto/*.proto"]
# The path in a relative link, without its anchor.
LINK = re.compile(r"(?<=\]\()(?!\w+:)[^)#\s]+")


def git(*arguments):
    return subprocess.check_output(["git", *arguments], cwd=ROOT, text=True).splitlines()


def relink(page, out, website):
    """Returns the text of a page for its place in `out`. A link to a file that exists nowhere is not changed."""

    def link(match):
        path = posixpath.normpath(posixpath.join(posixpath.dirname(page), match[0]))
        is_only_in_source = (ROOT / path).exists() and not (out / path).exists()
        return f"{website}/{path}" if is_only_in_source else match[0]

    return LINK.sub(link, read(page))


def main(out):
    out = pathlib.Path(out)
    paths = git("ls-files", *SHIPPED)
    for path in paths:
        (out / path).parent.mkdir(parents=True, exist_ok=True)
        shutil.copyfile(ROOT / path, out / path)

    repository = re.search(r'^repository = "(.*)"', read("Cargo.toml"), re.MULTILINE)[1]
    (commit,) = git("rev-parse", "HEAD")
    for page in paths:
        if page.endswith(".md"):
            (out / page).write_text(relink(page, out, f"{repository}/blob/{commit}"), encoding="utf-8")


if __name__ == "__main__":
    main(*sys.argv[1:])
