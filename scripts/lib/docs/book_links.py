"""A preprocessor for mdBook. It adjusts the links that work in the repository, but wouldn't work in the book.

Links to files outside of docs/ lead to the repository's website, and links to a README.md lead to its index.html.
"""

import json
import posixpath
import re
import sys


def adjust(items, repository):
    for chapter in (item["Chapter"] for item in items if isinstance(item, dict) and "Chapter" in item):
        directory = posixpath.dirname(chapter["source_path"])

        def link(match):
            path = posixpath.normpath(posixpath.join("docs", directory, match[1]))
            if not path.startswith("docs/"):
                return f"]({repository}/blob/main/{path}"
            return f"]({match[1].replace('README.md', 'index.md')}"

        chapter["content"] = re.sub(r"\]\((?!\w+:)([^)#\s]+)", link, chapter["content"])
        adjust(chapter["sub_items"], repository)


# mdBook first asks whether an output format is supported. The exit code 0 means yes.
if len(sys.argv) == 1:
    context, book = json.load(sys.stdin)
    adjust(book["items"], context["config"]["output"]["html"]["git-repository-url"])
    json.dump(book, sys.stdout)
