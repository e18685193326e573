"""Renders the Mermaid diagrams as SVG files, or checks that these are current. Run it with scripts/docs.

usage: diagrams.py render|check

Each SVG file ends with a hash of its inputs, so the check needs neither Node.js nor a browser.
"""

import hashlib
import json
import os
import pathlib
import shutil
import subprocess
import sys
import tempfile

from pages import ROOT, read

DIRECTORY = ROOT / "docs/architecture/diagrams"
CONFIG = DIRECTORY / "config.json"
RENDERER = "@mermaid-js/mermaid-cli@12.2.0"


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


def run_renderer(sources, directory):
    """Writes the pictures to out-1.svg, out-2.svg and so on. They share one Markdown file, so Chromium starts once."""
    blocks = [f"```mermaid\n{read(source)}```\n" for source in sources]
    (directory / "in.md").write_text("\n".join(blocks), encoding="utf-8")

    # Chromium's sandbox doesn't work as root.
    arguments = ["--no-sandbox"] if os.geteuid() == 0 else []
    (directory / "browser.json").write_text(json.dumps({"executablePath": find_browser(), "args": arguments}))

    command = ["npx", "--yes", RENDERER, "--quiet", "--input", "in.md", "--output", "out.md"]
    command += ["--configFile", CONFIG, "--puppeteerConfigFile", "browser.json"]
    # With its own background, a picture is also legible on a dark page.
    command += ["--backgroundColor", "white"]
    environment = {**os.environ, "PUPPETEER_SKIP_DOWNLOAD": "1"}
    if subprocess.run(command, cwd=directory, env=environment, check=False).returncode != 0:
        sys.exit("error: can't render the diagrams, and no picture was changed: see the message above")


def render(sources):
    with tempfile.TemporaryDirectory() as name:
        directory = pathlib.Path(name)
        run_renderer(sources, directory)
        for number, source in enumerate(sources, 1):
            svg = read(directory / f"out-{number}.svg")
            if "<foreignObject" in svg:
                sys.exit(f"error: the picture of {source.name} has HTML, which some viewers omit: use plain labels")
            source.with_suffix(".svg").write_text(f"{svg}\n{stamp(source)}\n", encoding="utf-8")


def main(action):
    outdated = [source for source in sorted(DIRECTORY.glob("*.mmd")) if not is_current(source)]
    if not outdated:
        return

    if action == "render":
        render(outdated)
    else:
        pictures = [source.with_suffix(".svg").relative_to(ROOT) for source in outdated]
        sys.exit("\n".join(f"error: {picture} is out of date: run scripts/docs diagrams" for picture in pictures))


if __name__ == "__main__":
    main(*sys.argv[1:])
