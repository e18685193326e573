"""Writes or checks the generated parts of the documentation. Run it with scripts/docs.

usage: generate.py generate|check
"""

import re
import sys

import evidence
import performance
import record
import reference
from pages import ROOT, fill, outdated, read, write

# Everything between white space counts, as for `wc -w`: also code and generated text.
MAX_README_WORDS = 1000


def unlisted_pages():
    """Returns a message for each page that the index or the book's table of contents doesn't list."""
    pages = sorted(str(path.relative_to(ROOT / "docs")) for path in (ROOT / "docs").glob("*/**/*.md"))
    for listing in ["README.md", "SUMMARY.md"]:
        text = read(f"docs/{listing}")
        for page in pages:
            # The index links only to the list of decisions.
            is_needed = listing == "SUMMARY.md" or not re.match(r"decisions/.+/", page)
            if is_needed and f"]({page})" not in text:
                yield f"docs/{listing} doesn't list {page}"


def summary():
    """Returns the book's table of contents: the headings and the first link of each item in the index."""
    lines = ["# Summary", "", "<!-- Generated from README.md by scripts/docs. -->", "", "[Index](README.md)"]
    for line in read("docs/README.md").splitlines():
        if line.startswith("## "):
            lines += ["", line[1:], ""]
        elif item := re.match(r"- \[[^]]+\]\([a-z][^)]+\)", line):
            lines.append(item[0])
            if item[0].endswith("(decisions/README.md)"):
                decisions = " ".join(read("docs/decisions/README.md").split())
                links = re.findall(r"- \[([^]]+)\]\(([^)]+)\)", decisions)
                lines += [f"  - [{title}](decisions/{path})" for title, path in links]
    return "\n".join(lines) + "\n"


def main(action):
    readme = fill("README.md", {"performance": performance.readme(), "correctness": evidence.readme()})
    files = {**reference.files(), **performance.files(), **evidence.files(), "README.md": readme, "docs/SUMMARY.md": summary()}
    if action == "generate":
        write(files)
    problems = [f"{path} is out of date: run scripts/docs generate" for path in outdated(files)]
    problems += unlisted_pages()
    # The two records are written one after the other.
    if action == "check":
        problems += record.problems()
    if (words := len(files["README.md"].split())) > MAX_README_WORDS:
        problems.append(f"README.md has {words} words, and the limit is {MAX_README_WORDS}: move details into docs/")
    if problems:
        sys.exit("\n".join(f"error: {problem}" for problem in problems))


if __name__ == "__main__":
    main(*sys.argv[1:])
