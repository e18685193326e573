"""Helpers for the scripts that generate parts of the documentation."""

import pathlib
import re
import sys
import textwrap
from collections.abc import Iterable, Sequence

ROOT = pathlib.Path(__file__).resolve().parents[3]


def read(path: str) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


def table(header: Sequence[str], rows: Iterable[Iterable[object]]) -> str:
    """Returns a Markdown table."""
    lines = [header, ["---"] * len(header), *rows]
    return "\n".join("| " + " | ".join(str(cell).replace("|", "\\|") for cell in line) + " |" for line in lines)


def paragraph(text: str) -> str:
    return textwrap.fill(text, 120, break_long_words=False, break_on_hyphens=False)


def series(words: Iterable[object]) -> str:
    *others, last = map(str, words)
    return f"{', '.join(others)} and {last}" if others else last


def fill(path: str, parts: dict[str, str]) -> str:
    """Returns the text of a page, with new text between the comments "BEGIN name" and "END name"."""
    text = read(path)
    for name, part in parts.items():
        pattern = re.compile(rf"(<!-- BEGIN {name}\b[^>]*-->\n).*?(<!-- END {name} -->)", re.S)
        text, count = pattern.subn(lambda match: f"{match[1]}\n{part}\n\n{match[2]}", text)
        if count != 1:
            sys.exit(f"error: {path} must contain the comments BEGIN {name} and END {name} once")
    return text


def outdated(files):
    """Returns the paths whose files don't have the given text."""
    return [path for path, text in files.items() if not (ROOT / path).exists() or read(path) != text]


def write(files: dict[str, str]) -> None:
    for path in outdated(files):
        (ROOT / path).write_text(files[path], encoding="utf-8")
        print(f"updated {path}")
