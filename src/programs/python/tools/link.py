"""Installs the package for development, as links to its sources and to the library that cargo has built.

Usage: VIRTUAL_ENVIRONMENT/bin/python link.py target/debug
"""

import os
import sys
import sysconfig
from pathlib import Path

if len(sys.argv) != 2 or sys.prefix == sys.base_prefix:
    sys.exit(__doc__)
library = Path(sys.argv[1]).resolve() / "libkvorum_python.so"
if not library.exists():
    sys.exit(f"{library} does not exist: run `cargo build --workspace --lib` or scripts/test --all")

sources = Path(__file__).resolve().parent.parent / "kvorum"
installed = Path(sysconfig.get_path("platlib")) / "kvorum"
installed.mkdir(exist_ok=True)
targets = {path.name: path for path in sources.iterdir() if path.name != "__pycache__"}
for name, target in {**targets, "_native.abi3.so": library}.items():
    # Replace the link atomically, because other tests may be using the package.
    temporary = installed / f".{os.getpid()}"
    temporary.symlink_to(target)
    temporary.replace(installed / name)
