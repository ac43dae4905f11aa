//! Finds modules that depend on each other, by the paths that they spell out. Tests are exempt.
//!
//! A module counts together with its submodules, so these may use their parent. Only siblings can form a cycle.

use std::collections::{BTreeMap, BTreeSet};

use syn::UseTree;
use syn::visit::{self, Visit};

use super::density::is_cfg_test;

/// The sources of the crates that must have no cycle.
const CHECKED: [&str; 2] = ["crates/analyses/notifications/src/", "crates/services/ruler/src/"];

/// The folder of a crate's sources, followed by the names of modules and items.
type ItemPath = Vec<String>;

/// The siblings that each module uses.
#[derive(Default)]
pub(super) struct Graph(BTreeMap<ItemPath, BTreeSet<ItemPath>>);

struct Collector<'a> {
    graph: &'a mut Graph,
    module: ItemPath,
}

impl Graph {
    /// Adds the Rust file `name`, if its crate is checked.
    pub(super) fn add(&mut self, name: &str, text: &str) {
        let Some(root) = CHECKED.into_iter().find(|root| name.starts_with(root)) else { return };
        let modules = name[root.len()..].trim_end_matches(".rs").split('/');
        if !name.ends_with("tests.rs")
            && let Ok(file) = syn::parse_file(text)
        {
            let module = [root].into_iter().chain(modules).map(str::to_owned).collect();
            Collector { graph: self, module }.visit_file(&file);
        }
    }

    /// Returns a finding for each set of modules that all reach each other.
    pub(super) fn check(&self) -> Vec<String> {
        let reached: BTreeMap<_, _> =
            self.0.keys().map(|module| (module, self.reached_from(module))).collect();
        let mut findings = BTreeSet::new();
        for (module, others) in &reached {
            let leads_back =
                |other: &&&ItemPath| reached.get(*other).is_some_and(|next| next.contains(module));
            let cycle: Vec<_> = others.iter().filter(leads_back).map(|other| other[1..].join("::")).collect();
            if !cycle.is_empty() {
                findings.insert(format!("{}: these modules form a cycle: {}", module[0], cycle.join(", ")));
            }
        }
        findings.into_iter().collect()
    }

    fn reached_from<'g>(&'g self, start: &'g ItemPath) -> BTreeSet<&'g ItemPath> {
        let mut reached = BTreeSet::new();
        let mut pending = vec![start];
        while let Some(module) = pending.pop() {
            pending.extend(self.0.get(module).into_iter().flatten().filter(|next| reached.insert(*next)));
        }
        reached
    }
}

impl Collector<'_> {
    fn add_path(&mut self, segments: &[String]) {
        let mut target = self.module.clone();
        for segment in segments {
            match segment.as_str() {
                "crate" => target.truncate(1),
                "super" => target.truncate(target.len().saturating_sub(1)),
                "self" => {}
                name => target.push(name.to_owned()),
            }
        }

        if let Some(depth) = self.module.iter().zip(&target).position(|(own, other)| own != other) {
            self.graph.0.entry(self.module[..=depth].to_vec()).or_default().insert(target[..=depth].to_vec());
        }
    }

    fn add_tree(&mut self, prefix: &[String], tree: &UseTree) {
        let extended = |name: &syn::Ident| [prefix, &[name.to_string()]].concat();
        match tree {
            UseTree::Path(path) => self.add_tree(&extended(&path.ident), &path.tree),
            UseTree::Name(name) => self.add_path(&extended(&name.ident)),
            UseTree::Rename(rename) => self.add_path(&extended(&rename.ident)),
            UseTree::Glob(_) => self.add_path(prefix),
            UseTree::Group(group) => {
                for item in &group.items {
                    self.add_tree(prefix, item);
                }
            }
        }
    }
}

impl<'ast> Visit<'ast> for Collector<'_> {
    fn visit_item_mod(&mut self, module: &'ast syn::ItemMod) {
        if !module.attrs.iter().any(is_cfg_test) {
            self.module.push(module.ident.to_string());
            visit::visit_item_mod(self, module);
            self.module.pop();
        }
    }

    fn visit_item_use(&mut self, item: &'ast syn::ItemUse) {
        self.add_tree(&[], &item.tree);
    }

    fn visit_path(&mut self, path: &'ast syn::Path) {
        self.add_path(&Vec::from_iter(path.segments.iter().map(|segment| segment.ident.to_string())));
        visit::visit_path(self, path);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn cycles(files: &[(&str, &str)]) -> Vec<String> {
        let mut graph = Graph::default();
        for (name, text) in files {
            graph.add(&format!("{}{name}", CHECKED[0]), text);
        }
        graph.check().iter().map(|finding| finding.rsplit(": ").next().unwrap().to_owned()).collect()
    }

    #[test]
    fn reports_each_cycle_of_siblings_once() {
        let files = [
            ("a.rs", "use crate::{b::B, d::D};"),
            ("b/x.rs", "use super::y::Y; fn f() { crate::c::g() }"),
            ("b/y.rs", "use super::x::*;"),
            ("c.rs", "use super::a::A as Other;"),
        ];
        assert_eq!(cycles(&files), ["a, b, c", "b::x, b::y"]);
    }

    #[test]
    fn allows_a_parent_and_its_submodule_and_ignores_tests() {
        let files = [
            ("a.rs", "use self::x::X; use crate::b::B;"),
            ("a/x.rs", "use super::A;"),
            ("b.rs", "#[cfg(test)] mod tests { use crate::a::A; }"),
        ];
        assert_eq!(cycles(&files), [""; 0]);
    }
}
