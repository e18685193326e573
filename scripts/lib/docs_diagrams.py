"""Renders the Mermaid diagrams as SVG files, or checks that these are current. Run it with scripts/docs.

usage: docs_diagrams.py render|check

Each SVG file ends with a hash of its inputs, so the check needs neither Node.js nor a browser.
"""

import hashlib
import json
import os
import shutil
import subprocess
import sys
import tempfile

from docs_pages import ROOT, read

DIRECTORY = ROOT / "docs/architecture/diagrams"
CONFIG = DIRECTORY / "config.json"
RENDERER = "@mermaid-js/mermaid-cli@11.17.1"


def stamp(source):
    """Returns the comment that identifies the inputs of a picture."""
    inputs = RENDERER + read(CONFIG) + read(source)
    digest = hashlib.sha256(inputs.encode()).hexdigest()[:16]
    return f"<!-- Generated from {source.name} by scripts/docs diagrams: {digest} -->"


def is_current(source):
    picture = source.with_suffix(".svg")
    return picture.exists() and stamp(source) in read(picture)


def find_browser():
    for name in [os.environ.get("CHROMIUM"), "chromium", "chromium-browser", "google-chrome"]:
        if name and (path := shutil.which(name)):
            return path
    sys.exit("error: rendering diagrams needs Chromium: run scripts/setup --browser, or set CHROMIUM to its path")


def render(source):
    picture = source.with_suffix(".svg")
    # Chromium's sandbox doesn't work as root.
    arguments = ["--no-sandbox"] if os.geteuid() == 0 else []

    with tempfile.NamedTemporaryFile("w", suffix=".json") as browser:
        json.dump({"executablePath": find_browser(), "args": arguments}, browser)
        browser.flush()
        command = ["npx", "--yes", RENDERER, "--quiet", "--input", source, "--output", picture]
        command += ["--configFile", CONFIG, "--puppeteerConfigFile", browser.name]
        # With its own background, a picture is also legible on a dark page.
        command += ["--backgroundColor", "white"]
        result = subprocess.run(command, env={**os.environ, "PUPPETEER_SKIP_DOWNLOAD": "1"}, check=False)
    if result.returncode != 0:
        sys.exit(f"error: can't render {source.relative_to(ROOT)}: see the message above")

    svg = read(picture)
    if "<foreignObject" in svg:
        sys.exit(f"error: {picture.relative_to(ROOT)} contains HTML, which some viewers omit: use plain labels")
    picture.write_text(f"{svg}\n{stamp(source)}\n", encoding="utf-8")


def main(action):
    outdated = [source for source in sorted(DIRECTORY.glob("*.mmd")) if not is_current(source)]
    if action == "render":
        for source in outdated:
            render(source)
    elif outdated:
        pictures = [source.with_suffix(".svg").relative_to(ROOT) for source in outdated]
        sys.exit("\n".join(f"error: {picture} is out of date: run scripts/docs diagrams" for picture in pictures))


if __name__ == "__main__":
    main(*sys.argv[1:])
