"""Writes the licence notices and the CycloneDX bill of materials of a release. Run it with scripts/release pack.

usage: notices.py VERSION PROGRAM OUT_DIR

Both come from one list, which covers the programs and the Python library: the crates that they link on this platform, native
libraries, Rust's standard library, and the console's JavaScript libraries.
"""

import dataclasses
import gzip
import hashlib
import html
import json
import pathlib
import re
import subprocess
import sys
from urllib.parse import quote

from cyclonedx.schema import SchemaVersion
from cyclonedx.validation.json import JsonStrictValidator

CONSOLE = pathlib.Path("src/programs/console/web")
LICENCE_FILE = re.compile(r"(licen[cs]e|copying|copyright|notice)(?!.*\.rs$)", re.IGNORECASE)
# Sources that are not compiled, and the GPL where RocksDB offers the Apache licence as an alternative.
UNUSED_FILE = re.compile(r"liblz4/(?!lib/)|snappy/|rocksdb/(COPYING$|.*GPL)")
# The C libraries inside crates. The version of such a crate ends with that of its library.
BUNDLED = {"lz4-sys": ("lz4", "BSD-2-Clause"), "tikv-jemalloc-sys": ("jemalloc", "BSD-2-Clause")}

# Crates that are not compiled, but from whose files code is generated.
GENERATED_FROM = {"temporalio-protos"}


@dataclasses.dataclass
class Component:
    name: str
    version: str
    licence: str
    purl: str
    texts: list[str]


def output(*command):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True).stdout.strip()


def read(path):
    return path.read_text(encoding="utf-8", errors="replace").strip()


RUST_DOCUMENTS = pathlib.Path(output("rustc", "--print", "sysroot"), "share/doc/rust")


def standard_texts(licence):
    """Returns the texts for an SPDX expression, for a component without licence files. Rust includes the common ones."""
    paths = {name: RUST_DOCUMENTS / f"licenses/{name}.txt" for name in re.split(" (?:OR|AND|WITH) ", licence)}
    return [read(path) if path.exists() else f"https://spdx.org/licenses/{name}.html" for name, path in paths.items()]


def crate_texts(package, licence):
    directory = pathlib.Path(package["manifest_path"]).parent
    paths = [path for path in sorted(directory.rglob("*")) if LICENCE_FILE.match(path.name) and path.is_file()]
    texts = [read(path) for path in paths if not UNUSED_FILE.match(str(path.relative_to(directory)))]
    if not any(path.parent == directory for path in paths):
        authors = ", ".join(package["authors"]) or f"the authors of {package['name']}"
        texts += [f"Copyright {authors}", *standard_texts(licence)]
    return texts


def crates():
    selection = ["--package=kvorum", "--package=kvorum-python", "--features=kvorum/jemalloc", "--edges=normal,no-proc-macro"]
    if sys.platform == "linux":
        selection.append("--package=kvorum-jepsen")
    tree = output("cargo", "tree", "--locked", "--prefix=none", *selection)
    linked = set(re.findall(r"^(\S+) v(\S+)", tree, re.MULTILINE))
    for package in json.loads(output("cargo", "metadata", "--locked", "--all-features", "--format-version=1"))["packages"]:
        name, version = package["name"], package["version"]
        is_included = (name, version) in linked or name in GENERATED_FROM
        if not package["source"] or not is_included:
            continue
        licence = re.sub(r"\s*/\s*", " OR ", package["license"] or "LicenseRef-see-notices")
        yield Component(name, version, licence, f"pkg:cargo/{name}@{quote(version)}", crate_texts(package, licence))
        if name in BUNDLED:
            name, licence = BUNDLED[name]
            version = version.split("+")[1].removeprefix(f"{name}-")
            yield Component(name, version, licence, f"pkg:generic/{name}@{version}", [])


def native_libraries(directory):
    """Returns the libraries that scripts/release rocksdb has recorded. A trial may lack its directory."""
    for line in read(directory / "components.tsv").splitlines() if directory.exists() else []:
        name, version, licence, purl = line.split("\t")
        path = directory / f"{name}.copyright"
        yield Component(name, version, licence, purl, [read(path)] if path.exists() else standard_texts(licence))


def standard_library():
    version = output("rustc", "--version").split()[1]
    text = html.unescape(re.sub(r"<[^>]*>", "", read(RUST_DOCUMENTS / "COPYRIGHT-library.html")))
    texts = [re.sub(r"\n\s*\n", "\n\n", text).strip()]
    return Component("rust-std", version, "MIT OR Apache-2.0", f"pkg:github/rust-lang/rust@{version}", texts)


def console_libraries():
    bundle = gzip.decompress((CONSOLE / "dist/console.js.gz").read_bytes()).decode()
    texts = dict(re.findall(r"/\*! (\S+)\n(.*?)\*/", bundle, re.DOTALL))
    for path, package in json.loads(read(CONSOLE / "package-lock.json"))["packages"].items():
        if path and not package.get("dev"):
            name, version = path.removeprefix("node_modules/"), package["version"]
            yield Component(name, version, package["license"], f"pkg:npm/{quote(name)}@{version}", [texts[name]])


def notices(components):
    """Returns the list of components, and then each distinct text once."""
    users = {}
    for component in components:
        for text in dict.fromkeys(component.texts):
            users.setdefault(text, []).append(f"{component.name} {component.version}")
    lines = ["kvorum, its test harness and its Python package contain the following software.", ""]
    lines += [f"{component.name} {component.version}: {component.licence}" for component in components]
    for text, names in users.items():
        lines += ["", "=" * 80, *names, "=" * 80, "", text]
    return "\n".join(lines) + "\n"


def bill_of_materials(version, program, components):
    hashes = [{"alg": "SHA-256", "content": hashlib.sha256(program.read_bytes()).hexdigest()}]
    document = {
        "bomFormat": "CycloneDX",
        "specVersion": "1.6",
        "version": 1,
        "metadata": {"component": {"type": "application", "name": "kvorum", "version": version, "hashes": hashes}},
        "components": [
            {"type": "library", "name": one.name, "version": one.version, "purl": one.purl, "licenses": [{"expression": one.licence}]}
            for one in components
        ],
    }
    text = json.dumps(document, indent=1) + "\n"
    if error := JsonStrictValidator(SchemaVersion.V1_6).validate_str(text):
        sys.exit(f"error: the bill of materials is invalid: {error}")
    return text


def main(version, program, out):
    program, out = pathlib.Path(program), pathlib.Path(out)
    components = [*native_libraries(program.parent / "rocksdb"), *crates(), *console_libraries(), standard_library()]
    (out / "THIRD-PARTY-NOTICES.txt").write_text(notices(components), encoding="utf-8")
    (out / "kvorum.cdx.json").write_text(bill_of_materials(version, program, components), encoding="utf-8")
    print(f"{len(components)} components")


if __name__ == "__main__":
    main(*sys.argv[1:])
