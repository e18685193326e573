"""Finds tests that would silently stop running after a renaming or a move. Run it with scripts/check."""

import re
import sys
from pathlib import Path

STORED_MACRO = Path("src/base/types/src/codec/versioned.rs")
# scripts/test finds the level of an ignored test by this command.
COMMAND_OF_IGNORED_TEST = re.compile(r': run (scripts/test( --all| --full)?|(scripts/\w+|cargo) \w.*)"$')
SOURCES = {path: path.read_text("utf-8") for top in ["src", "tests", "jepsen"] for path in Path(top).rglob("*.rs")}


def problems_of_crate(crate):
    manifest = (crate / "Cargo.toml").read_text("utf-8")
    stored_types = set()
    for path in (crate / "src").rglob("*.rs"):
        text = SOURCES[path]
        stored_types.update(re.findall(r"\w+", " ".join(re.findall(r"stored!\(([^)]*)", text))))
        if path != STORED_MACRO and re.search(r"impl.*\bStored for ", text):
            yield f"{path} must use kvorum_types::stored!, which adds a test of the format"
        declared = re.findall(r"\w+", " ".join(re.findall(r"peer_calls!\(([^)]*)", text)))
        for call in re.findall(r"^(?:pub\S* )?const (\w+): PeerCall<", text, re.MULTILINE):
            if call not in declared:
                yield f"{path} must list {call} in peer_calls!, which adds a test of the format"
        has_tests = re.search(r"#\[(tokio::)?test\b|(stored|messages|peer_calls)!\(", text)
        if has_tests and "\ntest = false" in manifest:
            yield f"{path} has tests that never run: remove `test = false` from its manifest"
    # Files with a hyphen belong to messages, or to hand-written tests.
    for path in crate.glob("stored-formats/**/*"):
        has_type = {path.name, re.sub(r"V\d+$", "", path.name)} & stored_types
        if path.is_file() and "-" not in path.name and not has_type:
            yield f"{path} has no stored type: declare a type with this name in `stored!`"


def problems():
    for manifest in Path("src").rglob("Cargo.toml"):
        yield from problems_of_crate(manifest.parent)
    for path, text in SOURCES.items():
        for reason in re.findall(r"^ *#\[ignore(.*)\]", text, re.MULTILINE):
            if not COMMAND_OF_IGNORED_TEST.search(reason):
                yield f'{path} must end the reason in #[ignore{reason}] with a command, as in "slow: run scripts/test --all"'
    for path in ["scripts/test", ".config/nextest.toml"]:
        for name in re.findall(r"\b[a-z]+(?:_[a-z]+){3,}\b", Path(path).read_text("utf-8")):
            if not any(f"fn {name}(" in text for text in SOURCES.values()):
                yield f"{path} selects the test {name}, which does not exist"


sys.exit("\n".join(f"error: {problem}" for problem in problems()) or None)
