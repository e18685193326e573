//! Detects which faults this machine supports.

use std::path::{Path, PathBuf};

use super::tools::{Result, run, run_with_input};

/// The kinds of faults that this machine supports. They are determined once before a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Capabilities {
    /// Network namespaces with packet filters. They require root, `ip`, `nft` and `nsenter`.
    pub namespaces: Availability,
    /// Disks on loop devices. They require root, loop devices, `mkfs.ext4`, `mount`, `fsfreeze` and
    /// `fallocate`.
    pub disks: Availability,
    /// Disks whose power can be cut. They require root and FUSE.
    pub power: Availability,
    /// Clocks that can be changed. They require libfaketime and a C compiler.
    pub clocks: Result<PathBuf, String>,
}

/// `Ok` if a capability is available. Otherwise, the error explains why not and, if possible, how to make it
/// available.
pub type Availability = Result<(), String>;

/// The paths of libfaketime in common distributions.
const FAKETIME: [&str; 5] = [
    "/usr/lib/x86_64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/aarch64-linux-gnu/faketime/libfaketimeMT.so.1",
    "/usr/lib/faketime/libfaketimeMT.so.1",
    "/usr/lib64/faketime/libfaketimeMT.so.1",
    "/usr/local/lib/faketime/libfaketimeMT.so.1",
];

impl Capabilities {
    /// Determines the capabilities of this machine.
    pub fn detect() -> Self {
        Self {
            namespaces: namespaces(),
            disks: disks(),
            power: super::power::available(),
            clocks: clocks(),
        }
    }
}

fn namespaces() -> Availability {
    require_root("network namespaces")?;
    for (program, package) in [
        ("ip", "iproute2"),
        ("nft", "nftables"),
        ("nsenter", "util-linux"),
    ] {
        require_program(program, package)?;
    }
    // Try to create a namespace and to filter packets in it. Root in a container may be unable to create
    // namespaces, and the kernel may lack packet filters.
    let probe = format!("{}{}p", super::PREFIX, std::process::id());
    let created = run("ip", &["netns", "add", &probe]);
    created.map_err(|error| format!("cannot create network namespaces: {error}"))?;
    let rules = super::network::ruleset(&["10.213.0.11".into()]);
    let inside = format!("--net=/run/netns/{probe}");
    let filtered = run_with_input("nsenter", &[&inside, "--", "nft", "-f", "-"], &rules);
    let removed = run("ip", &["netns", "del", &probe]);
    filtered
        .and(removed)
        .map(drop)
        .map_err(|error| format!("cannot filter packets: {error}"))
}

fn disks() -> Availability {
    require_root("disks on loop devices")?;
    for (program, package) in [
        ("mkfs.ext4", "e2fsprogs"),
        ("mount", "mount"),
        ("fsfreeze", "util-linux"),
        ("fallocate", "util-linux"),
    ] {
        require_program(program, package)?;
    }
    if Path::new("/dev/loop-control").exists() {
        return Ok(());
    }
    Err("loop devices are unavailable: /dev/loop-control does not exist".into())
}

fn clocks() -> Result<PathBuf, String> {
    let found = FAKETIME.iter().map(Path::new).find(|path| path.exists());
    let library = found.map(Path::to_path_buf).ok_or_else(|| {
        format!("libfaketime is missing: install the package libfaketime (looked for {FAKETIME:?})")
    })?;
    super::clock::probe(&library).map_err(|error| {
        format!(
            "cannot change the clock with {}: {error}",
            library.display()
        )
    })?;
    Ok(library)
}

fn require_root(what: &str) -> Availability {
    if rustix::process::geteuid().is_root() {
        Ok(())
    } else {
        Err(format!("{what} require root"))
    }
}

fn require_program(program: &str, package: &str) -> Availability {
    let path = std::env::var_os("PATH").unwrap_or_default();
    // Some users do not have `/usr/sbin` and `/sbin` in their PATH, so search them as well.
    let directories = std::env::split_paths(&path).chain(["/usr/sbin".into(), "/sbin".into()]);
    if directories
        .into_iter()
        .any(|directory| directory.join(program).exists())
    {
        Ok(())
    } else {
        Err(format!(
            "{program} is missing; install the package {package}"
        ))
    }
}
