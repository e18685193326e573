//! Faults of a node's data directory, addresses and wall clock.

use std::fs;
use std::path::{Path, PathBuf};

use rustix::process::{Pid, Signal, WaitId, WaitIdOptions, waitid};

use crate::support::{Cluster, Process};

impl Process {
    /// Copies the data directory to `target`, which must not exist. The node must be stopped.
    pub fn copy_data(&self, target: &Path) {
        assert!(!self.is_running(), "stop the node before you copy its data");
        copy_directory(&self.data, target);
    }

    /// Copies the data directory of a running node to `target`, as a snapshot of its disk would.
    pub fn snapshot_data(&self, target: &Path) {
        self.signal(Signal::STOP);
        // Until all threads have stopped, they can still delete files.
        let pid = Pid::from_raw(self.pid().cast_signed()).expect("not 0");
        let events = WaitIdOptions::STOPPED | WaitIdOptions::EXITED | WaitIdOptions::NOWAIT;
        assert!(
            waitid(WaitId::Pid(pid), events)
                .expect("a child")
                .is_some_and(|status| status.stopped())
        );
        copy_directory(&self.data, target);
        self.signal(Signal::CONT);
    }

    /// Replaces the data directory with a copy that [`copy_data`](Self::copy_data) made. The node must be stopped.
    pub fn roll_back(&self, copy: &Path) {
        assert!(
            !self.is_running(),
            "stop the node before you replace its data"
        );
        fs::remove_dir_all(&self.data).expect("the data is deleted");
        copy_directory(copy, &self.data);
    }

    /// Flips one bit in the rows of the largest table file, and returns the file's path. The node must be stopped, so
    /// that it has no cached copy of the rows.
    pub fn flip_bit(&self) -> PathBuf {
        assert!(
            !self.is_running(),
            "stop the node before you damage its data"
        );
        let files = fs::read_dir(self.data.join("store")).expect("a store");
        let tables = files
            .map(|file| file.expect("a file").path())
            .filter(|path| path.extension().is_some_and(|extension| extension == "sst"));
        let largest = tables.max_by_key(|path| fs::metadata(path).expect("a size").len());
        let path = largest.expect("the node has flushed its rows to a table file");
        let mut bytes = fs::read(&path).expect("the table is read");
        // The rows are at the beginning of the file. The index and the metadata follow them.
        let at = bytes.len() / 4;
        bytes[at] ^= 1;
        fs::write(&path, bytes).expect("the table is written");
        path
    }

    /// Starts the node with a wall clock that is `offset_s` seconds ahead, or behind if the offset is negative. The
    /// monotonic clock is not affected.
    pub fn start_with_clock(&mut self, offset_s: i64) {
        self.start_with_clock_and(offset_s, &[]);
    }

    /// Like [`start_with_clock`](Self::start_with_clock), with more environment variables.
    pub fn start_with_clock_and(&mut self, offset_s: i64, environment: &[(&str, &str)]) {
        self.set_clock(offset_s);
        let library = faketime_library();
        let file = self.data.with_extension("clock");
        let library = library.to_string_lossy();
        let file = file.to_string_lossy();
        let clock = [
            ("LD_PRELOAD", &*library),
            ("FAKETIME_TIMESTAMP_FILE", &*file),
            ("FAKETIME_NO_CACHE", "1"),
            ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
            ("NO_FAKE_STAT", "1"),
        ];
        self.start_with(&[&clock[..], environment].concat());
    }

    /// Changes the wall clock of a node that was started with [`start_with_clock`](Self::start_with_clock).
    pub fn set_clock(&self, offset_s: i64) {
        // Replace the file atomically, so that the node never reads a part of it.
        let next = self.data.with_extension("next-clock");
        fs::write(&next, format!("{offset_s:+}s\n")).expect("the offset is written");
        fs::rename(next, self.data.with_extension("clock")).expect("the offset is replaced");
    }
}

impl Cluster {
    /// Kills all nodes, and starts them on other ports, with the new addresses in `--join`.
    pub fn restart_at_new_addresses(&mut self) {
        for node in &mut self.nodes {
            node.kill();
            node.change_addresses();
        }
        let join = self.endpoints();
        for node in &mut self.nodes {
            node.join.clone_from(&join);
            node.start();
        }
    }
}

pub fn copy_directory(source: &Path, target: &Path) {
    fs::create_dir(target).expect("a new directory");
    for entry in fs::read_dir(source).expect("a directory") {
        let entry = entry.expect("an entry");
        let source = entry.path();
        let target = target.join(entry.file_name());
        if source.is_dir() {
            copy_directory(&source, &target);
        } else {
            fs::copy(source, target).expect("the file is copied");
        }
    }
}

fn faketime_library() -> PathBuf {
    let debian = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    let directories = [debian.as_str(), "/usr/lib", "/usr/lib64", "/usr/local/lib"];
    let paths =
        directories.map(|directory| Path::new(directory).join("faketime/libfaketimeMT.so.1"));
    paths
        .into_iter()
        .find(|path| path.exists())
        .expect("libfaketime is installed: run scripts/setup --test")
}
