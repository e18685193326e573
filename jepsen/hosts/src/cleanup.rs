//! Removal of processes, networks, mounts and files at the end of a run, and after runs that were killed.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use super::PREFIX;
use super::clock::FakeClock;
use super::manifest::{self, ManifestEntries, ProcessIdentity};
use super::tools::run;

/// Removes the nodes, networks, mounts and files of earlier runs whose harness process no longer exists.
/// Returns a description of each removed resource. Must be called before this process starts a cluster.
pub fn clean_up_dead_runs() -> Vec<String> {
    let home = manifest::home();
    let mut removed = Vec::new();
    let links = run("ip", &["-o", "link", "show"]).unwrap_or_default();
    let spaces = run("ip", &["netns", "list"]).unwrap_or_default();
    let names = links
        .lines()
        .filter_map(|line| line.split(": ").nth(1))
        .map(|name| name.split('@').next().unwrap_or(name))
        .chain(
            spaces
                .lines()
                .filter_map(|line| line.split_whitespace().next()),
        );
    let mut owners: Vec<u32> = names.filter_map(owner).collect();
    owners.sort_unstable();
    owners.dedup();
    for owner in owners
        .into_iter()
        .filter(|owner| !is_running(&home, *owner))
    {
        let bridge = format!("{PREFIX}{owner}");
        remove_network(&bridge);
        removed.push(format!("network {bridge}"));
    }
    removed.extend(remove_recorded(&home));
    removed
}

/// Removes the resources recorded in the manifests of dead harness processes.
fn remove_recorded(home: &Path) -> Vec<String> {
    let mut removed = Vec::new();
    for entry in fs::read_dir(home).into_iter().flatten().flatten() {
        let directory = entry.path();
        let owner = entry.file_name().to_string_lossy().parse::<u32>().ok();
        if owner.is_none_or(|owner| is_running(home, owner)) || !manifest::is_own(&directory) {
            continue;
        }
        let entries = ManifestEntries::read(&directory).unwrap_or_default();
        for node in &entries.nodes {
            if node.is_running() {
                kill(node.pid);
                removed.push(format!("node process {}", node.pid));
            }
            // Remove the clock files. If another process now has this ID, keep them, because they may belong
            // to that process.
            if !ProcessIdentity::now(node.pid).is_some_and(|other| other != *node) {
                FakeClock::remove_shared_memory(node.pid);
            }
        }
        removed.extend(
            entries
                .files
                .iter()
                .filter(|file| fs::remove_file(file).is_ok())
                .map(|file| format!("file {}", file.display())),
        );
        ManifestEntries::delete(&directory);
        remove_mounts(&directory);
        removed.push(format!("mounts in {}", directory.display()));
    }
    removed
}

/// Kills a process of another harness and waits for up to a second until it has exited. A process that waits
/// for a frozen disk may take longer to exit.
fn kill(pid: u32) {
    let Some(id) = i32::try_from(pid).ok().and_then(Pid::from_raw) else {
        return;
    };
    let Some(started) = ProcessIdentity::now(pid) else {
        return;
    };
    // An error means that the process has already exited.
    let _ = kill_process(id, Signal::KILL);
    for _ in 0..100 {
        if !started.is_running() {
            return;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Returns the process ID of the harness that created a link or namespace, based on its name.
fn owner(name: &str) -> Option<u32> {
    let rest = name.strip_prefix(PREFIX)?;
    let (id, node) = rest.split_at(
        rest.find(|letter: char| !letter.is_ascii_digit())
            .unwrap_or(rest.len()),
    );
    let is_node = node.is_empty()
        || node == "p"
        || node
            .strip_prefix('n')
            .is_some_and(|n| n.parse::<u32>().is_ok());
    if is_node { id.parse().ok() } else { None }
}

/// Returns whether a process is a running harness, according to its manifest in `home`. If there is no
/// manifest, the name of the process decides.
fn is_running(home: &Path, pid: u32) -> bool {
    if let Some(harness) =
        ManifestEntries::read(&home.join(pid.to_string())).and_then(|entries| entries.harness)
    {
        return harness.is_running();
    }
    // Return false for the current process. It has not created anything yet, so resources with its ID belong
    // to an earlier process with the same ID.
    let name = fs::read_to_string(format!("/proc/{pid}/comm"));
    pid != std::process::id() && name.is_ok_and(|name| name.trim().starts_with("kvorum-jepsen"))
}

/// Removes a bridge and its namespaces, and kills all processes in them. Errors are ignored, because the
/// bridge or a namespace may not exist.
pub fn remove_network(bridge: &str) {
    let spaces = run("ip", &["netns", "list"]).unwrap_or_default();
    let names = spaces
        .lines()
        .filter_map(|line| line.split_whitespace().next());
    for name in names.filter(|name| {
        name.strip_prefix(bridge)
            .is_some_and(|rest| !rest.starts_with(|letter: char| letter.is_ascii_digit()))
    }) {
        let inside = run("ip", &["netns", "pids", name]).unwrap_or_default();
        for pid in inside.split_whitespace() {
            let _ = run("kill", &["-KILL", pid]);
        }
        let _ = run("ip", &["link", "del", name]);
        let _ = run("ip", &["netns", "del", name]);
    }
    let _ = run("ip", &["link", "del", bridge]);
}

/// Unmounts all file systems in a directory and removes the directory. Errors are ignored.
pub fn remove_mounts(directory: &Path) {
    let mounted = fs::read_to_string("/proc/mounts").unwrap_or_default();
    let points = mounted
        .lines()
        .filter_map(|line| line.split_whitespace().nth(1))
        .map(PathBuf::from);
    for point in points.filter(|point| point.starts_with(directory)) {
        let point = point.to_string_lossy();
        let _ = run("fsfreeze", &["-u", &point]);
        if run("umount", &[&point]).is_err() {
            // The unmount failed because a process still has an open file. A lazy unmount takes effect when
            // the process exits.
            let _ = run("umount", &["--lazy", &point]);
        }
    }
    for entry in fs::read_dir(directory).into_iter().flatten().flatten() {
        // Removes only empty directories, to be sure that no data is deleted.
        let _ = fs::remove_dir(entry.path());
    }
    let _ = fs::remove_dir(directory);
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_names_created_by_a_harness_have_an_owner() {
        assert_eq!(owner("kvj123"), Some(123));
        assert_eq!(owner("kvj123n4"), Some(123));
        for name in ["kvj", "kvjx1", "kvj12x", "kvj12nn", "eth0", "docker0"] {
            assert_eq!(owner(name), None, "{name}");
        }
    }

    /// Returns a directory that contains the manifest of a harness process. `more` is the rest of the
    /// manifest.
    fn home_with(pid: u32, at_ticks: u64, more: &str) -> tempfile::TempDir {
        let home = tempfile::tempdir().unwrap();
        let directory = home.path().join(pid.to_string());
        fs::create_dir(&directory).unwrap();
        fs::write(
            directory.join("record"),
            format!("harness {pid} {at_ticks}\n{more}"),
        )
        .unwrap();
        home
    }

    #[test]
    fn a_harness_is_identified_by_its_id_and_start_time() {
        let own = ProcessIdentity::now(std::process::id()).unwrap();
        assert!(is_running(
            home_with(own.pid, own.at_ticks, "").path(),
            own.pid
        ));
        assert!(!is_running(
            home_with(own.pid, own.at_ticks + 1, "").path(),
            own.pid
        ));
        let empty = tempfile::tempdir().unwrap();
        assert!(!is_running(empty.path(), own.pid) && !is_running(empty.path(), 1));
    }

    #[test]
    fn only_the_resources_of_a_dead_harness_are_removed() {
        let own = ProcessIdentity::now(std::process::id()).unwrap();
        let files = tempfile::tempdir().unwrap();
        let image = files.path().join("1.img");
        fs::write(&image, "disk").unwrap();
        let mut node = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let started = ProcessIdentity::now(node.id()).unwrap();
        let mut other = std::process::Command::new("sleep")
            .arg("60")
            .spawn()
            .unwrap();
        let before = ProcessIdentity::now(other.id())
            .unwrap()
            .at_ticks
            .wrapping_sub(1);
        let more = format!(
            "node {} {}\nnode {} {before}\nfile {}\n",
            node.id(),
            started.at_ticks,
            other.id(),
            image.display()
        );
        let running_home = home_with(own.pid, own.at_ticks, &more);
        assert_eq!(remove_recorded(running_home.path()), Vec::<String>::new());
        assert!(image.exists() && node.try_wait().unwrap().is_none());
        // The process ID of the dead harness has been reused.
        let dead = home_with(own.pid, own.at_ticks.wrapping_sub(1), &more);
        let removed = remove_recorded(dead.path());
        assert!(
            !node.wait().unwrap().success() && !image.exists(),
            "{removed:?}"
        );
        // A process that reused the ID of a node must survive.
        assert!(other.try_wait().unwrap().is_none());
        assert!(fs::read_dir(dead.path()).unwrap().next().is_none());
        other.kill().unwrap();
        other.wait().unwrap();
    }
}
