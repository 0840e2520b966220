//! The imports between the top-level modules of a crate run one way. A module may name only those before it in the order.

use std::path::{Path, PathBuf};

use crate::sources::root;

#[test]
fn modules_of_control_import_only_lower_ones() {
    let order = "sync host platform timing ids audit config settings waiting local_node peer raft disk gossip liveness \
                 steward forming parts report server calls launch";
    assert_order("node/control", order.split_whitespace(), Tests::Exempt);
}

#[test]
fn modules_of_group_import_only_lower_ones() {
    let order = "pool clock options stats failure schedule pace members subscriptions record outbox jobs limit progress \
                 handlers group catalog rounds coordinator";
    assert_order("node/group", order.split_whitespace(), Tests::Checked);
}

#[test]
fn modules_of_shard_import_only_lower_ones() {
    let docs = std::fs::read_to_string(root().join("node/shard/src/lib.rs")).unwrap();
    let order = docs.lines().filter_map(|line| line.strip_prefix("//! | `")?.split('`').next());
    assert_order("node/shard", order, Tests::Checked);
}

/// Whether the order also binds the tests below `src`.
#[derive(Clone, Copy, PartialEq)]
enum Tests {
    Checked,
    Exempt,
}

fn assert_order<'a>(folder: &str, order: impl Iterator<Item = &'a str>, tests: Tests) {
    let order: Vec<&str> = order.collect();
    let src = root().join(folder).join("src");
    let mut faults = Vec::new();
    for file in files_in(&src) {
        let path = file.strip_prefix(&src).unwrap();
        let module = Path::new(path.iter().next().unwrap()).file_stem().unwrap().to_str().unwrap();
        let is_test = module == "tests" || path.to_str().unwrap().ends_with("_tests.rs");
        if module == "lib" || is_test && tests == Tests::Exempt {
            continue;
        }
        let rank = order.iter().position(|known| *known == module);
        let allowed = &order[..=rank.unwrap_or_else(|| panic!("add `{module}` to the order of {folder}"))];
        let depth = path.iter().count() - usize::from(path.ends_with("mod.rs"));
        let text = std::fs::read_to_string(&file).unwrap();
        let (product, inline_tests) = text.split_once("#[cfg(test)]\nmod tests {").unwrap_or((&text, ""));
        let mut names = imports(product, depth);
        if tests == Tests::Checked {
            names.extend(imports(inline_tests, depth + 1));
        }
        // A name that is no module is an export of lib.rs, which can hide a higher module.
        names.retain(|name| !allowed.contains(&name.as_str()));
        faults.extend(names.iter().map(|name| format!("{} imports crate::{name}", path.display())));
    }
    assert!(faults.is_empty(), "{folder}: {faults:#?}");
}

/// The names that the code takes from the crate's root. `depth` is the number of `super::` that lead there.
fn imports(source: &str, depth: usize) -> Vec<String> {
    let code: Vec<&str> = source.lines().filter(|line| !line.trim_start().starts_with("//")).collect();
    let code = code.join("\n").replace(&"super::".repeat(depth), "crate::");
    let mut paths = Vec::new();
    for rest in code.split("crate::").skip(1) {
        match rest.strip_prefix('{') {
            Some(list) => paths.extend(list.split('}').next().unwrap().split(',')),
            None => paths.push(rest),
        }
    }
    let first_name = |path: &str| path.trim().chars().take_while(|it| it.is_alphanumeric() || *it == '_').collect();
    paths.into_iter().map(first_name).collect()
}

fn files_in(folder: &Path) -> Vec<PathBuf> {
    let paths = std::fs::read_dir(folder).unwrap().map(|entry| entry.unwrap().path());
    paths.flat_map(|path| if path.is_dir() { files_in(&path) } else { vec![path] }).collect()
}
