//! Checks that the files of a crate don't import each other in a cycle.
//!
//! A path counts as an import of the file that defines the item, even if another file re-exports it. A module and
//! its own submodules may use each other: this is how a type's methods are divided among files.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::paths::{flatten, module_of, paths_of};
use crate::{Source, assert_none, files, sources};

/// A path inside a crate, without `crate`.
type ItemPath = Vec<String>;

#[derive(Default)]
struct CrateFiles<'a> {
    modules: BTreeMap<ItemPath, &'a Source>,
    /// For each name that a `use` declaration adds to a module: this module, and the path in the declaration.
    aliases: BTreeMap<ItemPath, (ItemPath, Vec<String>)>,
}

impl<'a> CrateFiles<'a> {
    fn add(&mut self, source: &'a Source) {
        let module = module_of(&source.path);
        let mut paths = Vec::new();
        for item in syn::parse_file(&source.text).expect("a Rust file").items {
            if let syn::Item::Use(item) = item {
                flatten(&[], &item.tree, &mut paths);
            }
        }
        for path in paths {
            self.aliases.insert([&module, &path[path.len() - 1..]].concat(), (module.clone(), path));
        }
        self.modules.entry(module).or_insert(source);
    }

    /// Returns the module that defines what `path` means in the module `from`; `from` for items of other crates.
    fn resolve(&self, from: &ItemPath, path: &[String]) -> ItemPath {
        let mut module = from.clone();
        for (index, name) in path.iter().enumerate() {
            let inner = [&module, &path[index..=index]].concat();
            match (name.as_str(), self.aliases.get(&inner)) {
                ("crate", _) => module.clear(),
                ("super", _) => drop(module.pop()),
                ("self", _) => {}
                _ if self.modules.contains_key(&inner) => module = inner,
                (_, Some((owner, target))) if index > 0 => return self.resolve(owner, target),
                _ => break,
            }
        }
        module
    }

    fn imports(&self, module: &ItemPath, source: &Source) -> BTreeSet<ItemPath> {
        let is_unrelated = |other: &ItemPath| !other.starts_with(module) && !module.starts_with(other);
        let paths = paths_of(&source.path, &source.text);
        paths.iter().map(|path| self.resolve(module, path)).filter(is_unrelated).collect()
    }

    /// Describes the shortest cycle through each file, unless the file is part of an earlier one.
    fn cycles(&self) -> Vec<String> {
        let imports =
            self.modules.iter().map(|(module, source)| (module, self.imports(module, source))).collect();
        let (mut found, mut reported) = (Vec::new(), BTreeSet::new());
        for start in self.modules.keys() {
            if let Some(cycle) = shortest_cycle(&imports, start).filter(|_| !reported.contains(start)) {
                let files: Vec<&str> =
                    cycle.iter().map(|module| self.modules[*module].path.as_str()).collect();
                found.push(format!("import cycle: {}", files.join(" -> ")));
                reported.extend(cycle);
            }
        }
        found
    }
}

fn shortest_cycle<'a>(
    imports: &'a BTreeMap<&ItemPath, BTreeSet<ItemPath>>,
    start: &'a ItemPath,
) -> Option<Vec<&'a ItemPath>> {
    let (mut open, mut seen) = (VecDeque::from([vec![start]]), BTreeSet::new());
    while let Some(chain) = open.pop_front() {
        for next in imports.get(chain.last()?).into_iter().flatten() {
            if next == start {
                return Some(chain);
            }
            if seen.insert(next) {
                open.push_back([&chain[..], &[next]].concat());
            }
        }
    }
    None
}

fn cycles(sources: &[Source]) -> Vec<String> {
    let tests = files::test_modules(sources);
    let mut crates: BTreeMap<&str, CrateFiles> = BTreeMap::new();
    for source in sources.iter().filter(|source| !files::is_for_tests(&source.path, &tests)) {
        if let Some((name, _)) = source.path.split_once("/src/") {
            crates.entry(name).or_default().add(source);
        }
    }
    crates.values().flat_map(CrateFiles::cycles).collect()
}

#[test]
fn files_do_not_import_each_other_in_cycles() {
    assert_none(&["src", "jepsen", "benches"].map(|directory| cycles(&sources(directory, "rs"))).concat());
}

#[test]
fn cycles_are_found() {
    let check = |text: &str| {
        let files =
            [("lib", "pub use a::A;"), ("a", "use crate::b::B;"), ("b", "use super::c;"), ("c", text)];
        cycles(&files.map(|(name, text)| Source { path: format!("x/src/{name}.rs"), text: text.to_owned() }))
    };
    for text in ["use crate::a::A;", "use crate::A;", "fn f() { print!(\"{}\", super::a::f()) }"] {
        assert_eq!(check(text), ["import cycle: x/src/a.rs -> x/src/b.rs -> x/src/c.rs"], "{text}");
    }
    for text in ["use crate::Root;", "use other::a::A;", "#[cfg(test)] mod tests { use crate::A; }"] {
        assert!(check(text).is_empty(), "{text}");
    }
}
