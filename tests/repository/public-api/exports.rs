//! Finds the definitions of everything that the crate `kvorum` exports.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::fs;
use std::path::Path;

use syn::{Item, UseTree};

use crate::ROOT;
use crate::declarations::{declaration, has, is_public, members, name_of};

/// A path that begins with a crate, such as `["kvorum_client", "kv", "scan", "Row"]`.
type ItemPath = Vec<String>;

fn child(parent: &[String], name: impl ToString) -> ItemPath {
    [parent, &[name.to_string()]].concat()
}

#[derive(Default)]
struct WorkspaceItems {
    /// The public names of each module.
    modules: BTreeMap<ItemPath, BTreeSet<String>>,
    items: BTreeMap<ItemPath, Item>,
    /// The target of each `use`, relative to its module.
    imports: BTreeMap<ItemPath, Vec<String>>,
    /// By the names of their type and their trait. Types with the same name share an entry.
    impls: BTreeMap<String, Vec<syn::ItemImpl>>,
}

fn parse(file: &Path) -> Option<Vec<Item>> {
    let text = fs::read_to_string(file).ok()?;
    Some(
        syn::parse_file(&text)
            .unwrap_or_else(|error| panic!("{}: {error}", file.display()))
            .items,
    )
}

/// Returns the names that a `use` declares, with their targets.
fn imports(before: &[String], tree: &UseTree) -> Vec<(String, Vec<String>)> {
    match tree {
        UseTree::Path(path) => imports(&child(before, &path.ident), &path.tree),
        UseTree::Name(name) if name.ident == "self" => {
            vec![(before[before.len() - 1].clone(), before.to_vec())]
        }
        UseTree::Name(name) => vec![(name.ident.to_string(), child(before, &name.ident))],
        UseTree::Rename(name) => vec![(name.rename.to_string(), child(before, &name.ident))],
        UseTree::Glob(_) => vec![("*".to_owned(), before.to_vec())],
        UseTree::Group(group) => group
            .items
            .iter()
            .flat_map(|tree| imports(before, tree))
            .collect(),
    }
}

impl WorkspaceItems {
    /// Loads a crate, if it is part of the workspace.
    fn load_crate(&mut self, name: &str) {
        let manifest = std::fs::read_to_string(format!("{ROOT}/Cargo.toml")).expect("the manifest");
        let declaration = format!("\n{} = {{ path = \"", name.replace('_', "-"));
        let Some((path, _)) = manifest
            .split_once(&declaration)
            .and_then(|(_, rest)| rest.split_once('"'))
        else {
            return;
        };
        let directory = format!("{ROOT}/{path}/src");
        let module = child(&[], name);
        let directory = Path::new(&directory);
        if !self.modules.contains_key(&module) {
            self.load(
                &module,
                directory,
                parse(&directory.join("lib.rs")).expect("the root of a crate"),
            );
        }
    }

    fn load(&mut self, module: &[String], directory: &Path, items: Vec<Item>) {
        let mut public = BTreeSet::new();
        for item in items {
            public.extend(name_of(&item).and_then(|(name, is_public)| is_public.then_some(name)));
            match item {
                Item::Mod(item) if !has(&item.attrs, "cfg", "test") => {
                    let directory = directory.join(item.ident.to_string());
                    let file = || {
                        parse(&directory.with_extension("rs"))
                            .or_else(|| parse(&directory.join("mod.rs")))
                    };
                    let items = item.content.map(|(_, items)| items).or_else(file);
                    self.load(
                        &child(module, &item.ident),
                        &directory,
                        items.expect("the file of a module"),
                    );
                }
                Item::Use(item) => {
                    for (name, target) in imports(&[], &item.tree) {
                        self.imports.insert(child(module, &name), target);
                        public.extend(is_public(&item.vis, &item.attrs).then_some(name));
                    }
                }
                Item::Impl(block) if !has(&block.attrs, "cfg", "test") => {
                    let own = if let syn::Type::Path(own) = &*block.self_ty {
                        Some(&own.path)
                    } else {
                        None
                    };
                    let paths = own
                        .into_iter()
                        .chain(block.trait_.as_ref().map(|(path, _)| path));
                    // Protobuf messages, such as `v1::Error`, can have the names of exported types.
                    for path in paths.filter(|path| path.segments[0].ident != "v1") {
                        let name = path.segments.last().expect("a name").ident.to_string();
                        self.impls.entry(name).or_default().push(block.clone());
                    }
                }
                // The input of `named_enum!` has the syntax of an enum.
                Item::Macro(item) => self.load(
                    module,
                    directory,
                    item.mac.parse_body::<Item>().into_iter().collect(),
                ),
                item => self
                    .items
                    .extend(name_of(&item).map(|(name, _)| (child(module, name), item))),
            }
        }
        self.modules
            .entry(module.to_vec())
            .or_default()
            .extend(public);
    }

    /// Follows a path through all imports. Returns where it is defined.
    fn resolve(&mut self, module: &[String], path: &[String]) -> ItemPath {
        let mut found = module.to_vec();
        for (position, name) in path.iter().enumerate() {
            let inner = child(&found, name);
            let is_module = self.modules.contains_key(&inner);
            // In `use field::field`, the first name is a module or a crate.
            let is_qualifier = position + 1 < path.len();
            let import = self.imports.get(&inner).filter(|target| {
                !(target[0] == *name && (target.len() == 1 || is_qualifier)
                    || is_module && is_qualifier)
            });
            found = match (name.as_str(), import.cloned()) {
                ("self", _) => found,
                ("crate", _) => found[..1].to_vec(),
                ("super", _) => found[..found.len() - 1].to_vec(),
                (_, Some(target)) => self.resolve(&found, &target),
                _ if position > 0 || is_module || self.items.contains_key(&inner) => inner,
                _ => {
                    self.load_crate(name);
                    child(&[], name)
                }
            };
        }
        found
    }

    /// Returns all public paths of each definition, the shortest first.
    fn exports(&mut self) -> BTreeMap<ItemPath, Vec<String>> {
        self.load_crate("kvorum");
        let mut exports = BTreeMap::<ItemPath, Vec<String>>::new();
        let mut queue = VecDeque::from([("kvorum".to_owned(), child(&[], "kvorum"))]);
        while let Some((public, defined)) = queue.pop_front() {
            let Some(names) = self.modules.get(&defined).cloned() else {
                exports.entry(defined).or_default().push(public);
                continue;
            };
            for name in names {
                assert!(name != "*", "{public} exports with `*`: list the names");
                queue.push_back((format!("{public}::{name}"), self.resolve(&defined, &[name])));
            }
        }
        exports
    }
}

/// Returns a section for each export, with its public paths, its declaration and its members.
pub fn public_api() -> String {
    let mut workspace = WorkspaceItems::default();
    let mut sections = BTreeSet::new();
    for (defined, paths) in workspace.exports() {
        let item = workspace.items.get(&defined).cloned();
        let declared = item.map_or_else(|| format!("pub use {};", defined.join("::")), declaration);
        let blocks = defined
            .last()
            .and_then(|name| workspace.impls.get(name))
            .into_iter()
            .flatten();
        let members: BTreeSet<_> = blocks
            .flat_map(members)
            .map(|member| member + "\n")
            .collect();
        sections.insert(format!(
            "// {}\n{declared}\n{}",
            paths.join(", "),
            String::from_iter(members)
        ));
    }
    Vec::from_iter(sections).join("\n")
}
